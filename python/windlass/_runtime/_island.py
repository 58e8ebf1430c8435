"""Connects the processes of an *island*, which is a worker that consists of several.

Only process 0, the leader, joins the run. At each event of the script, such as a batch or a step, all
processes call `run_on_leader`. The leader then handles the event as any worker would, and the followers run
the methods that it asks for until it is done. The messages use Unix sockets, so they never wait for a GPU.
"""

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Client, Connection, Listener
from pathlib import Path
from typing import Any, TypeVar

from .. import _errors
from .._errors import if_script_joins, refused
from .._state import _objects, _tree
from .._windlass import Refused, RunEnded

T = TypeVar("T")

# How long a failing follower lets the leader report the failure, which may be stuck in a collective.
_FOLLOWER_EXIT_SECONDS = 5
# If a follower was killed, the launcher kills the leader within this time, and restarts the worker.
_LEADER_EXIT_SECONDS = 1
_FAILING = "failing"

# This process's island, from its first training on.
current: "Island | None" = None


class Island:
    """One process's connection to the rest of its island. It sends whatever `_tree` can serialize."""

    def __init__(self, index: int, size: int, directory: Path, broadcast: Callable[[int], int]) -> None:
        """Connects through a socket in this private directory. `broadcast` returns the leader's number."""
        self.index, self.size, self.is_leader = index, size, index == 0
        self._exposed: dict[str, Any] = {}
        self._depth = 0
        # The `state=` of each loop.
        self._states: list[list[Any]] = []
        # The adapter sets these to convert between sharded tensors and what `_tree` can serialize.
        self.to_shards: Callable[[Any], Any] = lambda tree: tree
        self.from_shards = self.to_shards
        self.expose(self)
        if self.is_leader:
            with Listener(str(directory / f"island-{os.getpid()}"), backlog=size) as listener:
                broadcast(os.getpid())
                self._peers = sorted((listener.accept() for _ in range(1, size)), key=_receive)
        else:
            self._peers = [Client(str(directory / f"island-{broadcast(0)}"))]
            _send(self._peers[0], index)
            _leave_sigterm_to_leader()
            _errors.shows_notes = False

    def expose(self, owner: Any) -> None:
        """Makes this object the one of its class whose methods the leader calls."""
        self._exposed[type(owner).__name__] = owner

    def run_on_leader(self, activity: str, work: Callable[[], T]) -> T:
        """Runs `work` on the leader, and gives all processes its result or its exception."""
        return self.combine(activity, None, lambda _: work())

    def combine(self, activity: str, own: Any, work: Callable[[list[Any]], T]) -> T:
        """Like `run_on_leader`, but `work` gets a value from each process."""
        if not self.is_leader:
            _send(self._peers[0], (activity, own))
            result: T = self._follow()
            return result
        self._depth += 1
        try:
            result = work([own, *self._gather(activity)])
        except BaseException as error:
            is_exit, is_refusal = isinstance(error, SystemExit), isinstance(error, Refused)
            self._broadcast("exit" if is_exit else "refused" if is_refusal else "failed", str(error))
            raise
        finally:
            self._depth -= 1
        self._broadcast("result", result)
        return result

    def tell(self, method: Any, *args: Any) -> None:
        """Within `work`, has the followers call their own version of a method, without waiting for them."""
        self._broadcast("tell", self._encode(method, args))

    def tell_each(self, method: Any, args: Sequence[Sequence[Any]]) -> None:
        """Like `tell`, with other arguments for each follower."""
        for peer, own in zip(self._peers, args, strict=True):
            _send(peer, ("tell", self._encode(method, own)))

    def call(self, method: Callable[..., T], *args: Any) -> list[T]:
        """Within `work`, calls a method in all processes at once, and returns their results."""
        self._broadcast("call", self._encode(method, args))
        return [method(*args), *self._gather("replying")]

    def joint_state(self, objects: list[Any]) -> list[Any]:
        """Returns a `state=` for the leader's loop that stands for these objects of all processes."""
        self._states.append(objects)
        return [_JointState(self, len(self._states) - 1)] if objects else []

    def capture_state(self, loop: int) -> _tree.Serialized:
        """Returns the contents of this process's `state=`."""
        return _tree.serialize(self.to_shards([_objects.capture(value) for value in self._states[loop]]))

    def restore_state(self, loop: int, contents: _tree.Serialized) -> None:
        """Restores the result of `capture_state`."""
        for value, captured in zip(self._states[loop], self.from_shards(_tree.loads(contents)), strict=True):
            _objects.restore(value, captured)

    def before_failing(self, error: str) -> None:
        """Delays a process that exits with an error, so that the launcher learns of the first cause."""
        if self.is_leader:
            return time.sleep(_LEADER_EXIT_SECONDS)
        _send(self._peers[0], (_FAILING, error))
        with contextlib.suppress(RunEnded):
            while self._peers[0].poll(_FOLLOWER_EXIT_SECONDS):
                _receive(self._peers[0])

    def _encode(self, method: Any, args: Sequence[Any]) -> tuple[str, str, Sequence[Any]]:
        assert self._depth, "the followers listen only within `run_on_leader`"
        return type(method.__self__).__name__, method.__name__, args

    def _broadcast(self, kind: str, value: Any) -> None:
        for peer in self._peers:
            _send(peer, (kind, value))

    def _gather(self, activity: str) -> list[Any]:
        values = []
        for index, peer in enumerate(self._peers, 1):
            other, value = _receive(peer)
            if other == _FAILING:
                raise RunEnded(f"process {index} of the worker failed: {value}")
            if other != activity:
                raise refused(
                    f"process 0 of the worker is {activity}, but process {index} is {other}",
                    hint=if_script_joins(
                        "make the same calls in all processes, and pass the loader to join()",
                        otherwise="make the same calls in all processes",
                    ),
                )
            values.append(value)
        return values

    def _follow(self) -> Any:
        (leader,) = self._peers
        while True:
            match _receive(leader):
                case "result", result:
                    return result
                case "exit", _:
                    sys.exit()
                case "refused", text:
                    raise Refused(text)
                case "failed", text:
                    raise RunEnded(text)
                case kind, (owner, method, args):
                    result = getattr(self._exposed[owner], method)(*args)
                    if kind == "call":
                        _send(leader, ("replying", result))


class _JointState:
    def __init__(self, island: Island, loop: int) -> None:
        self._island, self._loop = island, loop

    def state_dict(self) -> list[Any]:
        return self._island.call(self._island.capture_state, self._loop)

    def load_state_dict(self, saved: list[Any]) -> None:
        island = self._island
        own, *others = saved if len(saved) == island.size else saved[:1] * island.size
        island.restore_state(self._loop, own)
        island.tell_each(island.restore_state, [(self._loop, contents) for contents in others])


def _send(peer: Connection, message: Any) -> None:
    with contextlib.suppress(OSError):  # The next `_receive` reports it.
        peer.send_bytes(_tree.dumps(message))


def _receive(peer: Connection) -> Any:
    try:
        return _tree.loads(peer.recv_bytes())
    except (EOFError, OSError):
        raise RunEnded("another process of this worker has exited") from None


def _leave_sigterm_to_leader() -> None:
    """The leader needs its followers for a last checkpoint. Its exit then ends them."""
    process = os.getpid()

    def on_sigterm(*_: Any) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if os.getpid() != process:
            signal.raise_signal(signal.SIGTERM)

    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, on_sigterm)
