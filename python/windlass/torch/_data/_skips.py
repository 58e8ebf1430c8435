"""Keeps the workers of sync in step when a script skips a batch, for example because its loss is NaN.

A skipped batch is no step, so the worker's next batch joins the step that the others are in. The worker then
runs out early, and gets fillers. That would shift an accumulating script's steps, and a stream's workers
agree on each batch. There, all workers omit the step instead, as one process would with the joined batch.
"""

from ..._batches import Epoch
from .._exchange._average import AverageTraining
from ._epochs import IndexEpoch

# A script that skips this many fillers in a row does so on all workers.
_TRIES_MAX = 3


class Skips:
    """The batches that the script has skipped in one epoch of this worker."""

    def __init__(self, training: AverageTraining, epoch: Epoch) -> None:
        self._training, self._strategy = training, training.strategy
        self._epoch = epoch if isinstance(epoch, IndexEpoch) else None
        # The steps that this worker lacks, and the fillers since it last trained.
        self._owed = self._tries = 0
        # The position of the last batch that the script has trained on, and whether one was skipped before.
        self._used, self._follows_skip = 0, False
        # Whether the workers have ever been at different positions.
        self._has_shifted = False

    def before_batch(self) -> None:
        """Called before the script gets a batch."""
        remaining = 0 if self._epoch is None else self._epoch.remaining
        self._strategy.pace = self._strategy.pace._replace(remaining=remaining)

    def after_batch(self, is_skipped: bool) -> None:
        """Called when the script asks for the next one."""
        training, epoch = self._training, self._epoch
        if training.has_deferred_exchanges:
            return
        if is_skipped and (epoch is None or training.accumulates):
            if len(training.batches) == 1:
                training.sit_out()
            return
        if epoch is None:
            return
        remaining = {pace.remaining for pace in self._strategy.paces}
        if is_skipped:
            self._owed += 1
        else:
            self._used, self._tries = len(epoch.steps) - epoch.remaining - 1, 0
            self._follows_skip = self._owed > 0
            if len(remaining) > 1:
                self._has_shifted = True
                self._strategy.launcher.report_obstacle("one worker's script has skipped a batch")
        # A script that has always skipped the same batches as the others goes by their numbers.
        is_regular = self._follows_skip and not self._has_shifted
        if (
            self._owed
            and not epoch.remaining
            and max(remaining)
            and not is_regular
            and self._tries < _TRIES_MAX
        ):
            self._owed, self._tries = self._owed - 1, self._tries + 1
            epoch.add_filler(like=self._used)
