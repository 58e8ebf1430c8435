"""Watches a script's data loaders without changing them, to count its examples and find its epochs."""

import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from .. import _patches
from .._compat import LoaderIterator, position_of
from .._data._order import length_of
from .._steps import StepTracker, examples_in

# The attribute of a loader's iterator that holds its `_Epoch`.
_ATTRIBUTE = "_windlass_epoch"


class _Epoch:
    """One loop over a loader. The script may load batches before it trains on them, as Accelerate does."""

    def __init__(self, iterator: LoaderIterator, dataset: Any) -> None:
        self._iterator, self._length, self.dataset_id = (
            weakref.ref(iterator),
            length_of(iterator),
            id(dataset),
        )
        # The sizes of the batches that are loaded but not yet trained on, and the number of those that are.
        self.pending, self.position = deque[int](), 0
        self.requests_since_backward = self.steps_on_batch = 0
        self.is_exhausted = self.is_preloaded = self.is_passed_over = self.has_ended = False

    @property
    def is_at_last_batch(self) -> bool:
        return not self.is_preloaded and (
            self.position == self._length or self.is_exhausted and not self.pending
        )

    @property
    def is_in_progress(self) -> bool:
        return self.position > 0 and not self.has_ended if self.is_exhausted else self._iterator() is not None

    def advance(self, steps_per_batch: int) -> int:
        """Returns the examples of the batches that the latest backward pass is the first to use."""
        count, self.requests_since_backward = self.requests_since_backward, 0
        if self.position == 0:
            self.is_preloaded = self.is_exhausted and len(self.pending) > 1
            count = len(self.pending) if self.is_preloaded else 1
        elif self.position == 1 and count > 1:
            # The script uses several batches at once, so it had not prefetched those of its first pass.
            count += count - 1
        elif self.is_exhausted and count == 0 and self.steps_on_batch % steps_per_batch == 0:
            count = 1
        sizes = [self.pending.popleft() for _ in range(min(count, len(self.pending)))]
        if sizes:
            self.position, self.steps_on_batch = self.position + len(sizes), 0
        return sum(sizes)


class Loaders:
    """A backward pass belongs to the loader that was read last, among those whose loop is in progress."""

    def __init__(
        self, steps: StepTracker, on_epoch_end: Callable[[], None], on_unclear_epoch: Callable[[str], None]
    ) -> None:
        self._steps, self._on_epoch_end, self._on_unclear_epoch = steps, on_epoch_end, on_unclear_epoch
        # The epoch of the latest backward pass, and those that have been read since, in order.
        self.trained: _Epoch | None = None
        self._read: list[_Epoch] = []
        # The most steps that the script has taken on one batch. A GAN takes two.
        self._steps_per_batch = 1
        _patches.LOADER_NEXT.install(self._next_batch)

    def _next_batch(self, fetch: Callable[..., Any], iterator: LoaderIterator) -> Any:
        if not torch.is_grad_enabled():
            return fetch(iterator)
        epoch = self._epoch_of(iterator)
        epoch.requests_since_backward += 1
        self._read = [*(other for other in self._read if other is not epoch and other.is_in_progress), epoch]
        if epoch.is_passed_over:
            self._on_unclear_epoch("the script reads several DataLoaders in turn with gradients enabled")
        try:
            batch = fetch(iterator)
        except StopIteration:
            epoch.is_exhausted = True
            # A script that prefetches may still be waiting to train on its last batch.
            if epoch.steps_on_batch and epoch.is_at_last_batch and not epoch.has_ended:
                self._end(epoch)
            raise
        epoch.pending.append(examples_in(batch))
        return batch

    def _epoch_of(self, iterator: LoaderIterator) -> _Epoch:
        dataset, yielded = position_of(iterator)
        # With persistent workers, one iterator serves all epochs.
        if yielded == 0 or not hasattr(iterator, _ATTRIBUTE):
            setattr(iterator, _ATTRIBUTE, _Epoch(iterator, dataset))
            previous = self.trained
            if previous is not None and not previous.has_ended and previous.dataset_id == id(dataset):
                self._on_unclear_epoch("an epoch that is cut short ends only when the next one begins")
                self._end(previous)
            self._read = [other for other in self._read if other.dataset_id != id(dataset)]
        epoch: _Epoch = getattr(iterator, _ATTRIBUTE)
        return epoch

    def after_backward(self) -> None:
        """Attributes a backward pass to a loader."""
        if self._read:
            self.trained = epoch = ([other for other in self._read if other.is_in_progress] or self._read)[-1]
            for other in self._read:
                other.is_passed_over = other is not epoch
            self._read = [epoch]
            self._steps.on_batch(epoch.advance(self._steps_per_batch))

    def after_step(self) -> None:
        """Ends the epoch if this step is the last that its last batch can be expected to get."""
        if (epoch := self.trained) is None:
            return
        epoch.steps_on_batch += 1
        if epoch.has_ended:
            self._on_unclear_epoch("the script keeps training after the step that seemed to end an epoch")
        elif epoch.is_preloaded:
            self._on_unclear_epoch("the script loads all batches of an epoch before it trains on them")
        else:
            self._steps_per_batch = max(self._steps_per_batch, epoch.steps_on_batch)
            if epoch.is_at_last_batch and epoch.steps_on_batch == self._steps_per_batch:
                self._end(epoch)

    def _end(self, epoch: _Epoch) -> None:
        epoch.has_ended = True
        self._on_epoch_end()
