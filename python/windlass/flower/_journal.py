"""The files through which the ServerApp and the workers communicate, in `flower/` of the run directory.

    declaration                   the model and the options to join with
    rounds/R/PHASE.instructions   the strategy's messages in round R
    rounds/R/PHASE/CLIENT         a client's reply, without the trained arrays
    rounds/R/complete/CLIENT      for a custom `aggregate_train`: a reply with its arrays, until it is used
    rounds/R/cohort               the clients whose replies the servers want it to aggregate
    rounds/R/aggregate            its result, and the strategy's attributes afterward
    models/R                      the global model after round R
    records/R                     the replies and metrics that the ServerApp has seen in round R
    states/CLIENT/POSITION        `context.state` after each message that changed it
    last-round                    the round with which training has ended
    first-round                   the earliest round whose files have not been pruned

Every file is replaced atomically and has one writer at a time. Rounds count from 1, and round 0 is the
evaluation of the initial model.
"""

import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, TypeVar

import numpy as np

from .._state import _tree
from .._state._layout import Flat
from .._state._tree_files import StateVersions, TreeFiles

Phase = Literal["train", "evaluate"]
T = TypeVar("T")

_POLL_SECONDS_MIN, _POLL_SECONDS_MAX = 0.001, 0.02


def wait_for(poll: Callable[[], T | None]) -> T:
    """Calls `poll` until it returns something other than None or False, and returns that."""
    delay = _POLL_SECONDS_MIN
    while (result := poll()) is None or result is False:
        time.sleep(delay)
        delay = min(delay * 1.25, _POLL_SECONDS_MAX)
    return result


class Journal(TreeFiles):
    """One run's journal. Methods that read return None if the file does not exist yet."""

    def __init__(self, run_directory: Path) -> None:
        super().__init__(run_directory / "flower")
        self._states = StateVersions(self.directory / "states")

    def declaration(self) -> Any:
        return self._read("declaration")

    def declare(self, declaration: dict[str, Any]) -> None:
        """Begins a launch of the ServerApp, which has yet to find out where training ends."""
        # Replies that made `aggregate_train` fail must not reach it again when the run is resumed.
        self._remove(["last-round", f"rounds/{self.last_aggregated_round() + 1}/cohort"])
        self._write("declaration", declaration)

    def instructions(self, round_: int, phase: Phase) -> Any:
        return self._read(f"rounds/{round_}/{phase}.instructions")

    def publish_instructions(self, round_: int, phase: Phase, instructions: dict[str, Any]) -> bool:
        """Writes the instructions, unless the round already has some. Returns False if those differ."""
        if (earlier := self.instructions(round_, phase)) is not None:
            return _tree.dumps(earlier) == _tree.dumps(instructions)
        if round_ >= self.first_round():
            self._write(f"rounds/{round_}/{phase}.instructions", instructions)
        return True

    def replied(self, round_: int, phase: Phase) -> list[int]:
        """Returns the clients that have replied, in order."""
        return self._numbers(f"rounds/{round_}/{phase}")

    def has_replied(self, round_: int, phase: Phase, client: int) -> bool:
        return (self.directory / f"rounds/{round_}/{phase}/{client}").exists()

    def replies(self, round_: int, phase: Phase) -> dict[int, Any]:
        replies = {}
        for client in self.replied(round_, phase):
            path = self.directory / f"rounds/{round_}/{phase}/{client}"
            try:
                replies[client] = _tree.loads(path.read_bytes())
            except FileNotFoundError:
                pass
            except ValueError:
                # The node lost power before the reply reached the disk. Without it, an evaluation runs again.
                path.unlink(missing_ok=True)
        return replies

    def write_reply(self, round_: int, phase: Phase, client: int, reply: dict[str, Any]) -> None:
        # Syncing takes about 3 ms per reply, and the round's record makes all of them durable at once.
        self._write_bytes(f"rounds/{round_}/{phase}/{client}", _tree.dumps(reply), is_durable=False)

    def write_complete_reply(self, round_: int, client: int, reply: dict[str, Any]) -> None:
        if not self._has_aggregate(round_):
            self._write(f"rounds/{round_}/complete/{client}", reply)

    def complete_reply(self, round_: int, client: int) -> Any:
        return self._read(f"rounds/{round_}/complete/{client}")

    def cohort(self, round_: int) -> list[int] | None:
        clients: list[int] | None = self._read(f"rounds/{round_}/cohort")
        return clients

    def write_cohort(self, round_: int, clients: list[int]) -> None:
        self._write(f"rounds/{round_}/cohort", clients)

    def aggregate(self, round_: int) -> Any:
        return self._read(f"rounds/{round_}/aggregate")

    def last_aggregated_round(self) -> int:
        return max(filter(self._has_aggregate, self._numbers("rounds")), default=0)

    def write_aggregate(self, round_: int, aggregate: dict[str, Any]) -> None:
        self._write(f"rounds/{round_}/aggregate", aggregate)
        replies = f"rounds/{round_}/complete"
        self._remove(f"{replies}/{client}" for client in self._numbers(replies))

    def _has_aggregate(self, round_: int) -> bool:
        return (self.directory / f"rounds/{round_}/aggregate").exists()

    def model_rounds(self) -> list[int]:
        """Returns the rounds whose models are available, in order."""
        return self._numbers("models")

    def model(self, round_: int) -> Flat | None:
        try:
            return np.fromfile(self.directory / f"models/{round_}", np.float32)
        except FileNotFoundError:
            return None

    def write_model(self, round_: int, values: Flat) -> None:
        self._write_bytes(f"models/{round_}", values.data.cast("B"))

    def record(self, round_: int) -> Any:
        return self._read(f"records/{round_}")

    def has_record(self, round_: int) -> bool:
        return (self.directory / f"records/{round_}").exists()

    def write_record(self, round_: int, record: dict[str, Any]) -> None:
        """Completes a round. A restarted ServerApp needs only the model of the latest complete round."""
        self._write(f"records/{round_}", record)
        self._remove(f"models/{earlier}" for earlier in self.model_rounds() if earlier < round_)

    def last_round(self) -> int | None:
        round_: int | None = self._read("last-round")
        return round_

    def write_last_round(self, round_: int) -> None:
        self._write("last-round", round_)

    def first_round(self) -> int:
        return self._read("first-round") or 0

    def rewind_state(self, client: int, round_: int, phase: Phase) -> Any:
        """Returns a client's state before this message, and undoes what an earlier attempt has done since."""
        position = position_of(round_, phase)
        for saved in self._states.versions(client):
            if saved >= position and saved == position_of(saved // 2, "evaluate"):
                # Without its reply, the evaluation is repeated when the run reaches that round again.
                self._remove([f"rounds/{saved // 2}/evaluate/{client}"])
        self._states.rewind(client, position)
        return self._states.read(client, before=position)

    def write_state(self, client: int, round_: int, phase: Phase, state: dict[str, Any]) -> None:
        self._states.write(client, position_of(round_, phase), _tree.dumps(state))

    def prune(self, checkpoint_round: int) -> None:
        """Deletes what is only needed to repeat the rounds before the oldest checkpoint."""
        if checkpoint_round <= self.first_round():
            return
        self._write("first-round", checkpoint_round)
        for round_ in self._numbers("rounds"):
            if round_ < checkpoint_round:
                shutil.rmtree(self.directory / f"rounds/{round_}", ignore_errors=True)
        for client in self._states.clients():
            self._states.prune(client, position_of(checkpoint_round, "evaluate"))


def position_of(round_: int, phase: Phase) -> int:
    """Orders the messages that one client receives."""
    return 2 * round_ + (phase == "evaluate")
