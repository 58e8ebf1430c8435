"""Holds what the trainings of one script have in common: the client, and the results so far."""

import contextlib
import os
import signal
import threading
import time
from typing import Any, NamedTuple, NoReturn, TypeVar, cast

from .._errors import warn
from .._state import _tree
from .._state._variables import Variables
from .._windlass import Client, RolledBack, RunEnded, ServerTables, WindlassError
from . import _agreement
from ._launcher import Launcher

Native = TypeVar("Native", Client, ServerTables)


class ServerOptimizer(NamedTuple):
    """An optimizer for the servers to run."""

    # The name and hyperparameters, in the syntax of --optimizer.
    spec: str
    # For each parameter: its `rate` relative to the learning rate of a push, and its `weight_decay`.
    settings: dict[str, dict[str, float]]


class _RestartingClient:
    """A client that restarts the script when the run has rolled back, before the script can catch that."""

    def __init__(self, client: Client | ServerTables, launcher: Launcher) -> None:
        self._client, self._launcher = client, launcher

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._client, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                return method(*args, **kwargs)
            except RolledBack:
                self._launcher.restart()

        setattr(self, name, call)
        return call


def restarting(client: Native, launcher: Launcher) -> Native:
    """Returns a client that restarts the script instead of raising `RolledBack`."""
    return cast(Native, _RestartingClient(client, launcher))


# A scheduler may signal the servers this much later than a worker.
_ENDING_SECONDS = 3
_LOOP_HINT = (
    "to continue from the checkpoint, loop over windlass.epochs() or windlass.steps(), and create all "
    "optimizers before that loop"
)


class Connection:
    """A script's membership in a run."""

    def __init__(
        self,
        launcher: Launcher,
        client: Client,
        variables: Variables,
        share: str,
        optimizer: ServerOptimizer | None,
    ) -> None:
        self.launcher, self.variables, self.share, self.optimizer = launcher, variables, share, optimizer
        self.client = restarting(client, launcher)
        # The parameters most recently pulled. Averaging never touches this, so it then takes no memory.
        self.values = variables.empty()
        # Whether the client has been told of constants in that buffer.
        self.has_constants = False
        # What a restart needs to skip each finished training.
        self.history: list[dict[str, Any]] = []
        # The training in which a restarted script continues, and the state that its strategy has loaded.
        self.resumed_training = 0
        self.restart_point: dict[str, Any] = {}
        # Identifies the rows that this process would start its embedding tables with.
        self.initial_tables = ""
        # Whether the script has been restarted, and has not reached its saved position yet.
        self.is_skipping = False
        # Whether the run has reached its target.
        self.is_stopped = False
        self.has_left = False
        self._is_terminated = self._has_run_ended = False

    def watch_run(self) -> None:
        """Starts to react to rollbacks and SIGTERM, also while the script makes no calls."""
        threading.Thread(target=self._watch, name="windlass-watch", daemon=True).start()
        self._delay_sigterm()

    def _watch(self) -> None:
        # The coordinator awaits the restarted scripts only for the join timeout, so this cannot wait until
        # the script makes its next call.
        if self.client.watch() and self.share == "average" and not self._is_terminated:
            self.launcher.restart()
        self._has_run_ended = True
        if self._is_terminated:
            _exit_as_terminated()

    def _delay_sigterm(self) -> None:
        """A scheduler signals all processes at once, but a checkpoint needs one more step of every worker."""
        process, seconds = os.getpid(), self.client.final_checkpoint_seconds()

        def exit_later() -> None:
            time.sleep(_ENDING_SECONDS)
            # Otherwise only this worker was signaled, and the others continue.
            if self.share == "average" or self.client.is_ending():
                time.sleep(seconds - _ENDING_SECONDS)
            _exit_as_terminated()

        def on_sigterm(*_: Any) -> None:
            is_repeated, self._is_terminated = self._is_terminated, True
            if is_repeated or self._has_run_ended or os.getpid() != process:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                signal.raise_signal(signal.SIGTERM)
            threading.Thread(target=exit_later, daemon=True).start()

        is_main = threading.current_thread() is threading.main_thread()
        if self.launcher.keeps_checkpoints and is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, on_sigterm)

    def detach_history(self) -> None:
        """Makes the history independent of the model or the checkpoint that it was taken from."""
        for entry in self.history:
            if isinstance(entry["tensors"], _tree.Serialized):
                entry["tensors"] = entry["tensors"].detached(self.launcher.directory)

    def start_over(self, reason: str, hint: str = _LOOP_HINT) -> NoReturn:
        """Restarts the script, which then skips nothing, or stops the run if the restart was automatic."""
        if self.launcher.must_resume_exactly:
            self.launcher.stop_run(reason)
        warn("starts-over", f"{reason}, so it starts again from its first step", hint=hint)
        self.launcher.restart(start_over=True)

    def diverge(self, problem: str) -> NoReturn:
        """Fails the run because training has diverged."""
        reason = f"training diverged: {problem}\nhint: lower the learning rate, or check the data for NaN"
        self.abort(reason, diverged=True)
        raise RunEnded(reason)

    def abort(self, reason: str, diverged: bool = False, cannot_overlap: bool = False) -> None:
        """Fails the run for all workers, because this one cannot continue."""
        self.has_left, self.is_skipping = True, False
        with contextlib.suppress(WindlassError):  # The run may have ended already.
            # Between processes, a hint stays on the line of its error.
            self.client.abort(reason, diverged, cannot_overlap)

    def leave(self) -> None:
        """Waits until all workers are done, and leaves the run."""
        self.has_left = True
        self.client.wait_for_all()
        _agreement.compare(self.launcher)
        self.client.leave()


def _exit_as_terminated() -> None:
    # Only the main thread may restore the default handler, and it may be busy in native code.
    os._exit(128 + signal.SIGTERM)
