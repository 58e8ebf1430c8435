"""Watches a script's data loaders without changing them, to count its examples and find its epochs."""

import functools
import itertools
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.data import DistributedSampler

from ..._runtime import _agreement
from ..._runtime._fingerprint import Fingerprint
from ..._runtime._plain_loops import counts_batches
from ..._state._objects import is_instance
from .. import _patches
from .._compat import LoaderIterator, index_source_of, position_of, sampler_of
from .._data._order import length_of
from .._steps import examples_in
from .._uncompiled import uncompiled
from ._balancing import Balancing

# The attributes of a loader's iterator that hold its `_Epoch`, and the sizes of its next batches.
_EPOCH, _SIZES = "_windlass_epoch", "_windlass_sizes"
_numbers = itertools.count()


class _Epoch:
    """One loop over a loader. The script may load batches before it trains on them, as Accelerate does."""

    def __init__(self, iterator: LoaderIterator, dataset: Any) -> None:
        self._iterator, self.dataset_id = weakref.ref(iterator), id(dataset)
        self.sampler, self.number = sampler_of(iterator), next(_numbers)
        # Whether the script takes a number of batches that it has chosen, or None if that is unknown.
        self.is_counted: bool | None = None
        # A summary of the dataset, if the ranks partition it by position and have yet to compare it.
        self.common_dataset: Fingerprint = []
        self.unloaded = length_of(iterator)
        # The sizes of the batches that are loaded, but not yet part of a step.
        self.pending = deque[int]()
        # The requests for a batch and the backward passes since the last step, and those before the first.
        self.requests = self.passes = self.steps_on_batch = 0
        self._first: tuple[int, int] | None = None
        self._lookahead: int | None = None
        self.is_exhausted = self.is_preloaded = self.is_passed_over = self.has_ended = False
        # Whether it was read after a step had passed it over, and the backward passes of that step.
        self.is_read_again, self.missed_passes = False, 0

    def take_over(self) -> None:
        """Lets this epoch count the steps from now on. The one that has passed it over used its batches."""
        self.passes, self.is_passed_over = self.passes + self.missed_passes, False

    @property
    def is_at_last_batch(self) -> bool:
        return (self.unloaded == 0 or self.is_exhausted) and not (self.pending or self.is_preloaded)

    @property
    def is_in_progress(self) -> bool:
        if self.is_exhausted:
            return not self.has_ended and (self.steps_on_batch > 0 or 0 < self.passes < len(self.pending))
        return self._iterator() is not None

    def step(self, steps_per_batch: int) -> int:
        """Returns the examples of the batches that a step is the first to use."""
        (requests, passes), self.requests, self.passes = (self.requests, self.passes), 0, 0
        if self._lookahead is None:
            self._first, self._lookahead = (requests, passes), max(requests - passes, 0)
            self.is_preloaded = self.is_exhausted and passes < len(self.pending)
        elif self._first is not None and requests:
            # Equal steps use equally many batches, so the first one's further requests were prefetches.
            if passes == self._first[1] and not self.is_exhausted:
                self._lookahead = max(self._first[0] - requests, 0)
            self._first = None
        count = len(self.pending) - (0 if self.is_preloaded else self._lookahead - self.is_exhausted)
        if self.is_exhausted and self.steps_on_batch % steps_per_batch == 0:
            count = max(count, passes)
        sizes = [self.pending.popleft() for _ in range(min(count, len(self.pending)))]
        self.steps_on_batch = 1 if sizes or requests else self.steps_on_batch + 1
        return sum(sizes)


class Loaders:
    """The script's loaders. A backward pass belongs to the outermost one that has supplied a batch for it."""

    def __init__(
        self,
        on_epoch_end: Callable[[], None],
        on_loop_end: Callable[[], None],
        on_unclear_epoch: Callable[[str], None],
    ) -> None:
        """`on_loop_end` follows `on_epoch_end`, once the script has also found its loader exhausted."""
        self._on_epoch_end, self._on_loop_end = on_epoch_end, on_loop_end
        self._on_unclear_epoch = on_unclear_epoch
        # The epochs of the latest step and of the latest backward pass, and those read since that step.
        self.trained: _Epoch | None = None
        self.current: _Epoch | None = None
        self._read: list[_Epoch] = []
        # The datasets of the loaders that the script reads within the epochs of another.
        self._inner_datasets: set[int] = set()
        # The most steps that the script has taken on one batch. A GAN takes two.
        self._steps_per_batch = 1
        # Whether some ranks load batches for others, so that their sizes say nothing about a rank's steps.
        self.are_shared = False
        # Whether the mode allows `--balance`, and its state if the run uses it.
        self.may_balance = False
        self.balancing: Balancing | None = None
        _patches.LOADER_NEXT.install(self._next_batch)
        _patches.LOADER_NEXT_INDICES.install(_next_indices)

    @uncompiled
    def _next_batch(self, fetch: Callable[..., Any], iterator: LoaderIterator) -> Any:
        if self.balancing is not None:
            fetch = functools.partial(self.balancing.fetch, fetch)
        if not torch.is_grad_enabled():
            return _with_size(fetch(iterator), iterator)[0]
        epoch = self._epoch_of(iterator)
        epoch.requests, epoch.is_read_again = epoch.requests + 1, epoch.is_passed_over
        self._read = [*(other for other in self._read if other is not epoch and other.is_in_progress), epoch]
        try:
            batch, size = _with_size(fetch(iterator), iterator)
        except StopIteration:
            epoch.is_exhausted = True
            if epoch.steps_on_batch and epoch.is_at_last_batch and not epoch.has_ended:
                self._end(epoch)
            elif epoch.has_ended:
                self._on_loop_end()
            raise
        epoch.pending.append(size)
        # A prefetcher may load the first batches before the script's loop begins.
        if self.may_balance and epoch.is_counted is None and epoch is self.current:
            epoch.is_counted = counts_batches()
        epoch.unloaded = epoch.unloaded and epoch.unloaded - 1
        return batch

    def _epoch_of(self, iterator: LoaderIterator) -> _Epoch:
        (dataset, yielded), previous = position_of(iterator), self.trained
        # With persistent workers, one iterator serves all epochs.
        epoch: _Epoch | None = getattr(iterator, _EPOCH, None) if yielded else None
        if epoch is None:
            setattr(iterator, _EPOCH, epoch := _Epoch(iterator, dataset))
            if self.balancing is not None:
                epoch.unloaded = None
            if previous is None and _is_distributed(sampler_of(iterator)):
                epoch.common_dataset = _agreement.describe_dataset(dataset)
            self._read = [other for other in self._read if other.dataset_id != id(dataset)]
            if previous is not None and not previous.has_ended and previous.dataset_id == id(dataset):
                if previous.is_exhausted:
                    # These batches have been prefetched or accumulated for the next step.
                    epoch.pending, epoch.passes = previous.pending, previous.passes
                    epoch.requests = len(epoch.pending)
                self._on_unclear_epoch("an epoch without a last step ends only when the next one begins")
                self._end(previous)
        return epoch

    def after_backward(self) -> None:
        """Attributes a backward pass to a loader."""
        if self._read:
            self.current = self._outermost([e for e in self._read if e.is_in_progress] or self._read)
            self.current.passes += 1
            if self.current.is_passed_over:
                self._on_unclear_epoch("the script reads several DataLoaders in turn with gradients enabled")

    def _outermost(self, epochs: list[_Epoch]) -> _Epoch:
        """Returns the epoch that was read last, unless that is within another that supplies each step too."""
        last = epochs[-1]
        # An iterator that the script has only peeked at is not read again after a step.
        others = [e for e in epochs[:-1] if e.is_passed_over and e.is_read_again and last.requests]
        for other in others:
            if other.number > last.number:
                self._inner_datasets.add(other.dataset_id)
            elif other.dataset_id not in self._inner_datasets:
                self._inner_datasets.add(last.dataset_id)
                other.take_over()
                last.steps_on_batch = 0
        if last.dataset_id not in self._inner_datasets:
            return last
        return next((e for e in epochs if e.requests and e.dataset_id not in self._inner_datasets), last)

    def after_step(self, report: Callable[[int], None]) -> None:
        """Reports a step's examples. Ends the epoch if no further step on its last batch is expected."""
        if (epoch := self.current) is None or self.are_shared:
            return report(1)
        # A loop that has ended without a step has only evaluated, even if it computed gradients.
        others = [other for other in self._read if other is not epoch and other.is_in_progress]
        passes = epoch.passes
        examples = sum(read.step(self._steps_per_batch) for read in (*others, epoch) if read.passes)
        for other in others:
            # A second loader that is read again and again supplies the steps too.
            while other.is_passed_over and other.pending:
                examples += other.pending.pop()
            other.is_passed_over, other.missed_passes = True, passes
        self.trained, self._read = epoch, [epoch]
        report(max(examples, 1) if epoch.has_ended else examples)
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
        if epoch.is_exhausted and epoch.is_at_last_batch:
            self._on_loop_end()


def _is_distributed(sampler: Any) -> bool:
    is_accelerate = is_instance(sampler, "accelerate.data_loader", "BatchSamplerShard")
    return is_accelerate or isinstance(getattr(sampler, "sampler", sampler), DistributedSampler)


def _next_indices(draw: Callable[..., Any], iterator: LoaderIterator) -> Any:
    """Records the size of each batch, which a tensor's first dimension does not always show."""
    indices, source = draw(iterator), index_source_of(iterator)
    if source is not None:
        if getattr(iterator, _SIZES, [None])[0] is not source:
            setattr(iterator, _SIZES, (source, deque()))
        getattr(iterator, _SIZES)[1].append(length_of(indices))
    return indices


def _with_size(batch: Any, iterator: LoaderIterator) -> tuple[Any, int]:
    _, sizes = getattr(iterator, _SIZES, (None, None))
    return batch, sizes and sizes.popleft() or examples_in(
        batch, getattr(sampler_of(iterator), "batch_size", None)
    )
