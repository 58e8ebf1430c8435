"""Connects the process groups of a script to the run."""

import contextlib
import hashlib
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, TypeVar

import torch.distributed as dist

from ..._errors import with_hint
from ..._runtime import _printed
from ..._runtime._launcher import Launcher
from ..._windlass import Client, Group, Refused, RolledBack, RunEnded
from ._checkpoints import wait_for_saves
from ._isolation import IsolationCheck
from ._work import Lane, Waits, resolve

T = TypeVar("T")

# The name of the default process group's channel.
WORLD = "world"
# A join can reach the servers just before they start again, and then has to be repeated.
_REJOIN_ATTEMPTS = 5
_REJOIN_PAUSE_SECONDS = 0.2


class Link:
    """This rank's connection. If the run loses a process, the script is restarted."""

    def __init__(self, launcher: Launcher, client: Client, timeout: float) -> None:
        self.launcher, self.client, self.timeout = launcher, client, timeout
        self.rank, self.size = launcher.rank, launcher.size
        self.waits = Waits(lambda seconds: self.client.waited_for_group(seconds))
        # The collective calls that the script has made.
        self.calls = 0
        self.isolation = IsolationCheck()
        # Runs once, before the next of those calls.
        self.before_next_call: Callable[[], None] | None = None
        # Whether the connection is expected to end, because the model is being replaced.
        self.is_reconnecting = False
        self._channels: dict[tuple[str, tuple[int, ...]], Channel] = {}
        self._lock = threading.Lock()
        self._free_streams = threading.Semaphore(client.concurrent_calls_max())
        self.world = self.channel(WORLD, range(self.size))
        self._meet(is_fresh=True)

    def on_call(self) -> None:
        """Called before each of the script's collective calls."""
        self.calls += 1
        callback, self.before_next_call = self.before_next_call, None
        if callback is not None:
            callback()

    def channel(self, name: str, ranks: Sequence[int]) -> "Channel":
        """Returns the channel with this name among these ranks. It outlives the group that asks for it."""
        key = name, tuple(sorted(ranks))
        with self._lock:
            if key not in self._channels:
                self._channels[key] = Channel(self, *key)
            return self._channels[key]

    @contextlib.contextmanager
    def reserve_streams(self) -> Iterator[None]:
        """Raises if a connection is full. Waiting could deadlock with a rank that has started other calls."""
        if not self._free_streams.acquire(blocking=False):
            problem = f"rank {self.rank} has more than {self.client.concurrent_calls_max()} calls in progress"
            raise dist.DistBackendError(with_hint(problem, hint="wait for some calls before you start more"))
        try:
            yield
        finally:
            self._free_streams.release()

    def barrier(self, activity: str, flag: bool = False) -> bool:
        """Waits for all ranks, after the default group's calls. Returns whether any has set the flag."""
        return any(self.gather(activity, b"1" if flag else b""))

    def gather(self, activity: str, message: bytes) -> list[bytes]:
        """Like `barrier`, but returns the message of each rank."""
        began = time.monotonic()
        messages = self.world.submit(
            lambda group: group.gather(message, None, activity), self.timeout
        ).result()
        self.waits.end(began)
        return messages

    def wait_for_collectives(self) -> None:
        """Waits until the collective calls of all groups have ended."""
        for channel in list(self._channels.values()):
            channel.wait_for_collectives()

    def _meet(self, is_fresh: bool) -> None:
        client = self.client

        def restart_after_rollback() -> None:
            if client.watch() and not self.is_reconnecting and client is self.client:
                self.launcher.restart()

        threading.Thread(target=restart_after_rollback, name="windlass-watch", daemon=True).start()
        # A rank that died while the others reconnected is back at the top of its script.
        if self.barrier("joining the run", is_fresh) and not is_fresh:
            self.launcher.restart()

    def define_model(
        self, variables: list[tuple[str, tuple[int, ...], str, bool, bool]], activity: str
    ) -> None:
        """Has the servers start again with rank 0's variables. All ranks must call this together."""
        wait_for_saves()
        self.wait_for_collectives()
        self.is_reconnecting, revision = True, self.client.model_revision()
        # Rank 0 may pass the barrier, and cut the connections, before another rank has heard of it.
        with contextlib.suppress(RolledBack):
            self.barrier(activity)
            if self.rank == 0:
                self.client.define_model(variables)
        if not self.client.watch():
            raise RunEnded("the run has ended")
        self.client = self.launcher.client = _printed.client = self._rejoin()
        if self.client.model_revision() != revision + 1:
            self.launcher.restart()
        self.is_reconnecting = False
        self._meet(is_fresh=False)

    def _rejoin(self) -> Client:
        for _ in range(_REJOIN_ATTEMPTS - 1):
            with contextlib.suppress(RunEnded):
                return self.client.rejoin()
            time.sleep(_REJOIN_PAUSE_SECONDS)
        return self.client.rejoin()

    def stop(self) -> None:
        """Ends the background threads, after the client has left the run."""
        for channel in self._channels.values():
            channel.lane.stop()


class Channel:
    """The calls among some ranks. They run in order, and independently of those of other channels."""

    def __init__(self, link: Link, name: str, ranks: tuple[int, ...]) -> None:
        self._link, self._ranks, self.lane = link, list(ranks), Lane()
        digest = hashlib.blake2b(repr((name, ranks)).encode(), digest_size=8).digest()
        # The engine reserves the id 0.
        self._id = int.from_bytes(digest) or 1
        self._group: tuple[Client, Group] | None = None
        self._last_collective: Future[Any] | None = None

    def submit(self, call: Callable[[Group], T], timeout: float) -> Future[T]:
        """Queues a collective call."""
        if self.lane.is_current():
            # A callback may wait for its own call, as in PowerSGD. Running that call ahead of the queue also
            # gives the same order as on a rank whose future was complete before it got the callback.
            future: Future[T] = Future()
            resolve(future, lambda: self.run(call, timeout))
            return future
        self._last_collective = self.lane.submit(lambda: self.run(call, timeout))
        return self._last_collective

    def wait_for_collectives(self) -> None:
        """Waits until the calls of `submit` have ended."""
        if self._last_collective is not None:
            self._last_collective.exception()

    def run(self, call: Callable[[Group], T], timeout: float) -> T:
        """Makes a call, on this channel's lane."""
        link = self._link
        try:
            if self._group is None or self._group[0] is not link.client:
                self._group = link.client, link.client.group(self._id, self._ranks)
            self._group[1].set_timeout(timeout)
            with link.reserve_streams():
                return call(self._group[1])
        except RolledBack:
            if not link.is_reconnecting:
                link.launcher.restart()
            raise
        except Refused as error:
            raise dist.DistBackendError(re.sub(r"\bworker(?=s?\b)", "rank", str(error))) from None
