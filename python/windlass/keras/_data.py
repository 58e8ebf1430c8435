"""Reads the batches of `fit` one at a time, so that workers can agree on each step before they take it."""

from collections.abc import Iterator
from typing import Any

import keras

from .._batches import Batch, StreamEpoch
from .._runtime import _partition
from .._runtime._agreement import BatchRecorder
from .._runtime._launcher import world_size
from .._state._progress import Cursor
from .._strategies import Strategy

# What a worker reports in place of its batch size if a callback has asked to stop training.
_STOP = -1


class Source:
    """The data that the script has passed to `fit`, behind Keras's private `EpochIterator`."""

    def __init__(self, iterator: Any) -> None:
        self.iterator, self._steps = iterator, iterator._enumerate_iterator
        iterator.steps_per_execution = 1
        # This is None unless the data are arrays.
        self._length: int | None = getattr(iterator.data_adapter, "_num_samples", None)

    def epoch(self) -> Iterator[Any]:
        """Yields the batches of the next epoch."""
        with self.iterator.catch_stop_iteration():
            for *_, batches in self._steps():
                yield next(batches)

    def skip_epochs(self, count: int) -> None:
        """Advances the data. Its order depends on the epochs that were read, and not on `initial_epoch`."""
        is_read = self._length is None or self.iterator.steps_per_epoch
        for _ in range(count):
            for _ in self.epoch() if is_read else self._steps():
                pass

    def total_examples(self, assumed_batch_size: int) -> int:
        """Estimates the number of examples in one epoch of all workers, or returns 0 if it is unknown."""
        total, own = _partition.training_shard()
        if total and not self.iterator.steps_per_epoch:
            # `validation_split` holds back a part of each worker's examples.
            return total * min(self._length or own, own) // max(own, 1)
        if self._length is not None and not self.iterator.steps_per_epoch:
            return self._length * world_size()
        batch_size = self.iterator.data_adapter.batch_size or assumed_batch_size
        return int((self.iterator.num_batches or 0) * batch_size * world_size())


class FitEpoch(StreamEpoch):
    """One epoch of a `Source`, which lasts until no worker has data, or one asks to stop."""

    def __init__(self, strategy: Strategy, cursor: Cursor, source: Source, state: dict[str, Any]) -> None:
        super().__init__(strategy, cursor, source.epoch, _count_examples)
        self._state = state
        is_first = cursor.epoch == 0 and not strategy.launcher.is_private
        self._recorder = BatchRecorder(f"fit {strategy.progress.training}") if is_first else None

    def next(self) -> Batch | None:
        if self._state["stops"]:
            self._gather_sizes(_STOP)
            return None
        batch = super().next()
        if batch is not None and self._recorder is not None:
            self._recorder.add(batch.data)
        return batch

    def _gather_sizes(self, examples: int) -> list[int]:
        sizes = super()._gather_sizes(examples)
        self._state["stops"] = _STOP in sizes
        return [] if _STOP in sizes else sizes


def _count_examples(batch: Any) -> int:
    """Returns the first dimension of the first input, as Keras does when it weights the loss of a batch."""
    for tensor in keras.tree.flatten(batch):
        if len(getattr(tensor, "shape", ())) and tensor.shape[0] is not None:
            return max(int(tensor.shape[0]), 1)
    return 1
