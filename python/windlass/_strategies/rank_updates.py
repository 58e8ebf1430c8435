"""The strategy "updates" for a rank of a process group, which continues from its own checkpoints."""

from collections.abc import Callable

from .._runtime._connection import Connection
from .._state._replica import Replica
from .claims import Claims
from .updates import Updates


class RankUpdates(Updates):
    """A variant of `Updates` that saves nothing for restarts, and leaves the random numbers alone."""

    def __init__(self, connection: Connection, replica: Replica, barrier: Callable[..., bool]) -> None:
        super().__init__(connection, replica, 0)
        self._barrier = barrier
        self._is_finishing = False
        self._steps_at_batches_end = -1
        # The examples that the adapter has counted since the last push.
        self.work = 0

    @property
    def ends_rounds_late(self) -> bool:
        """The adapter sees only the steps, and validation may need the process group."""
        return False

    def start(self) -> None:
        if self.launcher.rank == 0:
            self._assign()
        self._barrier("waiting for the initial parameters")
        if self.launcher.balances:
            self.claims = Claims(self.connection, 0, is_saved=False)
        self.buffers.declare_own_constants()
        self.pusher.pull()
        # The first forward pass has run, so each rank's statistics are already part of its first update.
        statistics = self.replica.copy(self.variables.statistics)
        self._load_pulled()
        self.replica.write(statistics)

    def _prepare(self) -> None:
        """The training begins after the script's first backward pass, so its setup is complete."""

    def _check_epoch_length(self) -> None:
        """The adapter finds the end of each epoch."""

    def _counted(self, examples: int) -> int:
        return examples

    def _local_work(self) -> int:
        return self.work

    def _before_push(self) -> None:
        self.pusher.work, self.work = self.work, 0
        # A push would wait forever for a rank that is in one of the script's collectives. A barrier fails.
        if self.launcher.is_lockstep and not self._is_finishing:
            self._barrier(f"synchronizing its parameters after step {self.progress.steps}")

    def adopt_edits(self) -> None:
        """Like `before_step`, if this rank has not computed a gradient since its epoch has ended."""
        if self._steps_at_batches_end == self.progress.steps and not self.is_in_step:
            self.before_step()

    def await_epoch(self, is_last: bool = False) -> None:
        super().await_epoch(is_last)
        self._steps_at_batches_end = self.progress.steps

    def settle(self) -> None:
        """Gives rank 0 the result of all steps so far. All ranks must call this together."""
        self._notice_replaced_weights()
        if self._barrier("wrapping its model again", self.has_loaded_weights):
            return
        edits = self._final_edits()
        self._push_remainder()
        self._barrier("waiting for the last updates")
        if self.launcher.rank == 0:
            self.buffers.load_result(edits)

    def abandon(self) -> None:
        """Ends the training without pushing its last steps, because the script has wrapped another model."""
        self._wait_for_background_push()

    def _finish(self) -> None:
        # Validation may use the script's process group, which is closed by now.
        self._is_finishing, self.validate = True, None
        edits = {} if self.has_loaded_weights else self._final_edits()
        self._push_remainder()
        self.client.finish_training(0)
        # Only the model file can have the result, since the script has ended.
        if self.launcher.rank == 0 and not self.has_loaded_weights:
            self.buffers.load_result(edits)
        self.check_finite()
