"""Reports one epoch of a loader to the training, while the script gets its batches."""

import contextlib
import threading
from collections.abc import Callable, Generator, Iterator
from fractions import Fraction
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import RandomSampler

from ..._batches import Batch, Epoch, StreamEpoch, deliver
from ..._errors import refused, warn
from ..._runtime._launcher import world_size
from ..._runtime._plain_loops import Length, counts_batches, length_of_training
from ..._runtime._replace import replaced
from ..._state._progress import Cursor
from ..._strategies import Average
from .._exchange._average import AverageTraining
from .._exchange._lockstep import Intent
from .._exchange._prefetch import Prefetch, QueuedEpoch, may_read_ahead
from .._exchange._training import Training
from ._balanced import BalancedEpoch
from ._epochs import IndexEpoch
from ._order import Division, sampler_of
from ._skips import Skips

if TYPE_CHECKING:
    from ._loader import PartitionedLoader

# A script that loads more batches before its first gradient, and then takes more steps, has collected them.
_COLLECTED_MAX = 8


class TrainingEpoch:
    """One loop over a loader, which may turn out not to train."""

    _epoch: QueuedEpoch
    _cursor: Cursor | None = None
    _skips: Skips | None = None
    _length = Length.UNKNOWN
    # What `PartitionedLoader.pace` has returned, if the script's schedulers are to follow that.
    _pace: Fraction | None = None
    # The batches that this worker omits because the script has skipped as many at the epoch's start.
    _passed_over = 0

    def __init__(self, loader: "PartitionedLoader", training: Training, completed: list[int]) -> None:
        self._loader, self._training, self._completed = loader, training, completed
        # A loop that does not train gets the batches of the other workers too, if there are any.
        link = training.strategy.launcher
        self._may_get_all = loader.is_guessed and (link.clients > 1 or link.is_site)
        self._loaded = 0

    def batches(self) -> Generator[Any, None, None]:
        """Yields the script's batches."""
        self._training.end_prefetches()
        delivery, may_queue = self._deliver(), self._loader.queues_prefetched
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(delivery.close)
            for batch in delivery:
                self._loaded += 1
                may_queue &= self._loaded == 1
                if may_queue and threading.current_thread() is not threading.main_thread():
                    # The script may train before this thread asks again.
                    prefetch = self._begin_prefetch(delivery)
                    cleanup.callback(prefetch.close)
                    yield batch.data
                else:
                    yield batch.data
                    if self._cursor is not None and self._cursor.has_trained:
                        continue
                    if not (may_queue and may_read_ahead()):
                        if self._may_get_all and not (yield from self._read_until_trained(batch, delivery)):
                            return
                        continue
                    prefetch = self._begin_prefetch(delivery)
                    cleanup.callback(prefetch.close)
                if (yield from self._read_ahead(prefetch)):
                    # The script has yet to train on the last batches.
                    cleanup.pop_all()
                    return
                break
            else:
                return
        with self._unpartitioned(on_training=_refuse_training):
            yield from self._loader.read_rest(self._epoch.source, self._loaded)

    @contextlib.contextmanager
    def _unpartitioned(self, on_training: Callable[[], None]) -> Iterator[None]:
        self._training.unpartitioned_loops.append(on_training)
        try:
            yield
        finally:
            self._training.unpartitioned_loops.remove(on_training)

    def _read_until_trained(self, first: Batch, delivery: Iterator[Batch]) -> Generator[Any, None, bool]:
        """Yields all other batches, to a loop that has not trained on its first.

        If it has only skipped some, the first that it trains on replaces that one, and this returns True.
        """
        training, cursor, source = self._training, self._cursor, self._epoch.source
        assert cursor is not None
        training.on_epoch_end(self)
        training.steps.take_examples()
        training.strategy.progress.close_epoch(cursor)

        strategy, skipped, steps_before = training.strategy, 0, training.step_count

        def resume() -> None:
            strategy.progress.reopen_epoch(cursor)
            training.on_batch(self, first)
            if isinstance(source, IndexEpoch | BalancedEpoch):
                source.reload()
            common = self._align(skipped, delivery) if isinstance(strategy, Average) else skipped
            # One process would not train on this worker's part of those.
            workers = 1 if self._loader.division is Division.OWN else world_size()
            self._passed_over = strategy.progress.batches_to_skip = max((common + 1) // workers - 1, 0)

        with self._unpartitioned(on_training=resume):
            for data in self._loader.read_rest(source, self._loaded):
                skipped += 1
                yield data
                if cursor.has_trained:
                    break
        if not cursor.has_trained:
            return False
        if min(skipped, training.step_count - steps_before) > _COLLECTED_MAX:
            _refuse_training()
        return True

    def _align(self, skipped: int, delivery: Iterator[Batch]) -> int:
        """Sits out until all workers have the same batch number. Returns how many they have all skipped."""
        strategy, common = self._training.strategy, 0
        assert isinstance(strategy, Average)
        strategy.may_repeat_batch = True
        while skipped:
            strategy.pace = strategy.pace._replace(skipped_first=skipped)
            if self._training.sit_out():
                # The forward pass has run, so this is no place for a checkpoint.
                with replaced(strategy, is_in_step=True), replaced(self, _skips=None):
                    skipped = 0 if next(delivery, None) is None else skipped - 1
            else:
                least = min(pace.skipped_first for pace in strategy.paces) or 1
                skipped, common = skipped - least, common + least
        strategy.pace = strategy.pace._replace(skipped_first=0)
        return common

    def _begin_prefetch(self, delivery: Generator[Batch, None, None]) -> Prefetch:
        prefetch = Prefetch(self._training.strategy, self._epoch, delivery, self._training.sit_out)
        self._training.prefetches.append(prefetch)
        return prefetch

    def _read_ahead(self, prefetch: Prefetch) -> Generator[Any, None, bool]:
        """Yields this worker's further batches. Returns False if the loop turns out not to train."""
        while (batch := prefetch.load()) is not None and (batch.examples or self._will_train(prefetch)):
            self._loaded += 1
            yield batch.data
        return self._will_train(prefetch)

    def _will_train(self, prefetch: Prefetch) -> bool:
        if prefetch.has_trained or not self._may_get_all or isinstance(self._epoch.source, BalancedEpoch):
            return True
        # A prefetcher may load all of a short epoch before the first step.
        is_in_thread = threading.current_thread() is not threading.main_thread()
        is_short = self._loaded == 1 and isinstance(sampler_of(self._loader.original), RandomSampler)
        return (is_in_thread or is_short) and any(m.training for m in self._training.replica.modules)

    def _open(self, cursor: Cursor) -> Epoch:
        self._epoch = QueuedEpoch(self._loader.open_epoch(self._training, cursor))
        self._cursor, self._completed[0] = cursor, self._epoch.completed
        training = self._training
        if isinstance(training, AverageTraining):
            self._skips = Skips(training, self._epoch.source)
            is_stream = isinstance(self._epoch.source, StreamEpoch)
            if is_stream and threading.current_thread() is not threading.main_thread():
                # Only the announcements show whether the workers' streams are equally long.
                training.lockstep.is_required = training.lockstep.is_lost = True
            elif is_stream:
                # Loading a batch of a stream needs the others, which may be exchanging their first gradient.
                training.lockstep.is_required |= may_read_ahead()
                self._epoch.before_loading = lambda: training.await_others(Intent.PAUSE)
        if training.schedules is None:
            training.scheduler_steps.find()
        if training.between_epochs is not None:
            if not cursor.offset:
                training.between_epochs.on_first_batch()
            self._length = Length.UNKNOWN if training.batches else length_of_training()
            if self._length is Length.EPOCHS:
                self._pace = self._loader.pace(training)
        return self._epoch

    def _deliver(self) -> Generator[Batch, None, None]:
        """Makes each batch the current one in turn."""
        loader, training = self._loader, self._training
        steps_before = training.strategy.progress.steps
        is_complete, may_balance = False, training.strategy.launcher.mode == "async"
        try:
            with contextlib.closing(deliver(training.strategy, self._open)) as batches:
                for batch in batches:
                    cursor = self._cursor
                    assert cursor is not None
                    training.on_batch(self, batch)
                    # A prefetcher may load the first batches before the script's loop begins.
                    if cursor.has_trained and may_balance:
                        cursor.is_shared, may_balance = cursor.is_shared and not counts_batches(), False
                    if self._skips is not None:
                        self._skips.before_batch()
                    if self._pace is not None:
                        training.scheduler_steps.pace = self._pace
                    yield batch
                    self._after_batch(cursor)
                    if cursor.has_trained and not loader.has_trained:
                        loader.on_first_training(training, cursor)
            is_complete = True
            if isinstance(training, AverageTraining):
                training.await_others(Intent.END)
            self._check_complete(training.strategy.progress.steps - steps_before)
        finally:
            training.on_epoch_end(self)
            if self._passed_over:
                # With `--balance`, the epoch may have had fewer for this worker.
                training.strategy.progress.batches_to_skip = 0
            if self._pace is not None:
                training.scheduler_steps.pace = None
            if self._cursor is not None and isinstance(epoch := self._epoch.source, BalancedEpoch):
                loader.balanced = None
                epoch.close(is_complete)
            if self._cursor is not None and not self._cursor.has_trained:
                # No step has used these examples.
                training.steps.take_examples()

    def _after_batch(self, cursor: Cursor) -> None:
        is_in_step = all(prefetch.is_done for prefetch in self._training.prefetches)
        # Without gradients, the script is evaluating on a few of its training batches.
        if self._skips is not None and cursor.has_trained and is_in_step and torch.is_grad_enabled():
            self._skips.after_batch(is_skipped=self._training.is_unused(self))

    def _check_complete(self, steps: int) -> None:
        training, cursor = self._training, self._cursor
        is_outermost = training.batches.keys() <= {self}
        if training.between_epochs is not None and cursor is not None and cursor.has_trained and is_outermost:
            training.between_epochs.after_epoch()
        if not steps:
            self._training.manual_update_check.run()
        if self._cursor is None or not self._loaded:
            return
        if self._cursor.has_trained:
            self._loader.after_training_epoch(self._training, is_by_epochs=self._length is not Length.UNKNOWN)
        elif self._may_get_all or not self._loader.is_guessed:
            warn(
                "loop-without-training",
                "a loop over the loader did not train, and got only this worker's batches",
                hint="to evaluate on all batches, put it inside torch.no_grad(); to train, call "
                "backward() in it, or its examples are not counted",
            )


def _refuse_training() -> None:
    raise refused(
        "the script trains in a loop that had loaded many batches without calling backward(), so Windlass "
        "gave every worker all of its data",
        hint="call backward() for one of the first batches, before you load the next",
    )
