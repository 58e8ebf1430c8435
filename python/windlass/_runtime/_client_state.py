"""Decides which version of its state a client continues from, in each kind of run."""

from pathlib import Path
from typing import Any

from .._errors import refused, warn
from .._state import _tree
from .._state._tree_files import StateVersions
from ._round_log import EVENTS_FILE, RoundLog, oldest_checkpoint_round

State = dict[str, Any]
_DIRECTORY = "client-state"
_EMPTY = _tree.dumps({})
# How many rounds a study's checkpoint may lag behind, without a site losing its state if the server restarts.
_SITE_ROUNDS = 8


def serialize(state: State, client: int) -> bytes:
    """Returns a copy of a state that `fit` has left."""
    try:
        if not isinstance(state, dict):
            raise TypeError(f"it has been replaced with an object of type {type(state).__name__}")
        return _tree.dumps(state) if state else _EMPTY
    except TypeError as error:
        raise refused(
            f'config["state"] of client {client} is invalid: {error}',
            hint="use a dict of arrays, tensors, numbers, strings and containers, such as a state_dict()",
        ) from error


class StatesByRound:
    """The states in fedavg. A client continues from the last round in which its update counted.

    A version is saved before its update is pushed, and the event log decides later whether it is valid. So
    nothing has to be undone after a rollback, a late update or an abandoned round.
    """

    def __init__(self, run_directory: Path) -> None:
        self._run_directory, self._log = run_directory, RoundLog(run_directory)
        self._files = StateVersions(run_directory / _DIRECTORY, self._log.has_counted)
        self._is_first_call = True

    def load(self, client: int, round_: int) -> State:
        if not self._files.versions(client):
            return {}
        self._log.refresh()
        return self._files.read(client, before=round_)

    def save(self, client: int, round_: int, state: bytes) -> None:
        is_first_call, self._is_first_call = self._is_first_call, False
        if state == _EMPTY and not self._files.versions(client):
            return
        _check_shared(self._run_directory)
        if is_first_call and round_ > 0 and not self._files.directory.exists():
            warn(
                "lost-client-state",
                f"{self._files.directory} does not exist, so any client state of earlier rounds is lost",
                hint="copy that directory together with the checkpoints",
            )
        self._files.write(client, round_, state)
        self._log.refresh()
        self._files.prune(client, min(round_, oldest_checkpoint_round(self._run_directory)))


class LatestStates:
    """The states in fedbuff and fedasync, which have no rounds to return to."""

    def __init__(self, run_directory: Path) -> None:
        self._run_directory, self._files = run_directory, StateVersions(run_directory / _DIRECTORY)

    def load(self, client: int, round_: int) -> State:
        state = self._files.read(client, before=1)
        if state and round_ == 0:
            warn(
                "lost-client-state",
                "clients start again from their first round with their latest state, which may include "
                "updates that the model has lost",
                hint="use `--mode fedavg`, where client state is rolled back together with the model",
            )
        return state

    def save(self, client: int, round_: int, state: bytes) -> None:
        if state != _EMPTY or self._files.versions(client):
            _check_shared(self._run_directory)
            self._files.write(client, 0, state)


class SiteStates:
    """The state of a site's one client, which is saved as client 0 whatever its number in the study."""

    def __init__(self, run_directory: Path) -> None:
        self._files = StateVersions(run_directory / _DIRECTORY)

    def next_round(self) -> int:
        """Counts the client's updates, for fedbuff."""
        return max(self._files.versions(0), default=-1) + 1

    def load(self, round_: int) -> State:
        versions = self._files.versions(0)
        if 0 < round_ <= min(versions, default=0) and versions[0] > round_ + _SITE_ROUNDS:
            raise refused(
                f"the study has returned to round {round_}, for which this site no longer has a state",
                hint=f"ask the organizer for another run, or remove {self._files.directory}",
            )
        self.undo(round_)
        return self._files.read(0, before=round_)

    def save(self, round_: int, state: bytes) -> None:
        self._files.write(0, round_, state)
        self._files.prune(0, round_ - _SITE_ROUNDS)

    def undo(self, round_: int) -> None:
        self._files.rewind(0, round_)


def _check_shared(run_directory: Path) -> None:
    if not (run_directory / EVENTS_FILE).exists():
        raise refused(
            'config["state"] requires a run directory that all workers share with server 0',
            hint="train on one node, or use `windlass join` with a directory on a shared file system",
        )
