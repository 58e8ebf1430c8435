"""Retains `config["state"]` for the clients of `train_clients`."""

from pathlib import Path
from typing import Any

from .._errors import refused, warn
from .._state import _tree
from .._state._tree_files import StateVersions
from ._round_log import EVENTS_FILE, RoundLog, oldest_checkpoint_round

State = dict[str, Any]
_DIRECTORY = "client-state"
_EMPTY = _tree.dumps({})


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


class StatesInMemory:
    """The states of a script that runs without the launcher."""

    def __init__(self) -> None:
        self._states: dict[int, bytes] = {}

    def load(self, client: int, round_: int) -> State:
        state: State = _tree.loads(self._states.get(client, _EMPTY))
        return state

    def save(self, client: int, round_: int, state: bytes) -> None:
        self._states[client] = state


class StatesByRound:
    """The states in fedavg. A client continues from the last round in which its update counted.

    A version is saved before its update is pushed, and the event log decides later whether it is valid. So
    nothing has to be undone after a rollback, a late update or an abandoned round.
    """

    def __init__(self, run_directory: Path) -> None:
        self._run_directory, self._log = run_directory, RoundLog(run_directory)
        self._files = StateVersions(run_directory / _DIRECTORY)
        self._is_first_call = True

    def load(self, client: int, round_: int) -> State:
        if versions := self._files.versions(client):
            self._log.refresh()
        version = self._valid_version(client, versions, before=round_)
        return {} if version is None else self._files.read(client, version)

    def save(self, client: int, round_: int, state: bytes) -> None:
        is_first_call, self._is_first_call = self._is_first_call, False
        versions = self._files.versions(client)
        if not versions and state == _EMPTY:
            return
        _check_shared(self._run_directory)
        if is_first_call and round_ > 0 and not self._files.directory.exists():
            warn(
                "lost-client-state",
                f"{self._files.directory} does not exist, so any client state of earlier rounds is lost",
                hint="copy that directory together with the checkpoints",
            )
        self._files.write(client, round_, state)
        earliest = min(round_, oldest_checkpoint_round(self._run_directory))
        self._log.refresh()
        needed = self._valid_version(client, versions, before=earliest)
        self._files.remove(client, (v for v in versions if v < earliest and v != needed))

    def _valid_version(self, client: int, versions: list[int], before: int) -> int | None:
        return next((v for v in versions if v < before and self._log.has_counted(client, v)), None)


class LatestStates:
    """The states in fedbuff and fedasync, which have no rounds to return to."""

    def __init__(self, run_directory: Path) -> None:
        self._run_directory, self._files = run_directory, StateVersions(run_directory / _DIRECTORY)

    def load(self, client: int, round_: int) -> State:
        state = self._files.read(client, 0)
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


ClientStates = StatesInMemory | StatesByRound | LatestStates


def _check_shared(run_directory: Path) -> None:
    if not (run_directory / EVENTS_FILE).exists():
        raise refused(
            'config["state"] requires a run directory that all workers share with server 0',
            hint="train on one node, or use `windlass join` with a directory on a shared file system",
        )
