"""Moves the batches of a DistributedSampler to the ranks that are fastest, for `--balance`."""

import copy
import dataclasses
import itertools
import weakref
from collections import deque
from collections.abc import Iterator
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler

from ..._strategies.claims import Claims
from .. import _patches, _registry
from .._compat import LoaderIterator, position_of, sampler_of
from .._exchange._schedules import EpochProgress, Schedules
from .._patches import Function
from ._link import Link


@dataclasses.dataclass
class _Pass:
    """One loop over a sampler. Batch j of rank r has the number j * size + r."""

    progress: EpochProgress
    # The batches that are being loaded, and how many of its own this rank has begun with.
    pending: deque[int] = dataclasses.field(default_factory=deque)
    fixed: int = 0
    # This is None until the script trains, so that a validation keeps its equal parts.
    claims: Claims | None = None


class Balancing:
    """The loops of one rank. It loads its own batches until the script trains, and then claims them."""

    def __init__(self, link: Link) -> None:
        self._link, self.schedules = link, Schedules(_registry.optimizers)
        # The loop of each iterator, and the latest loop of each sampler.
        self._passes = weakref.WeakKeyDictionary[Any, _Pass]()
        self._numbers = itertools.count()
        # The batches that every rank keeps, because some rank has prefetched them before it trains.
        self._fixed = 0
        _patches.BATCH_SAMPLER_ITER.install(self._iterate)

    def fetch(self, fetch: Function, iterator: LoaderIterator) -> Any:
        """Returns a loader's next batch, and follows the progress of its epoch."""
        if not is_movable(sampler := sampler_of(iterator), self._link.size):
            return fetch(iterator)
        _, yielded = position_of(iterator)
        try:
            batch = fetch(iterator)
        except StopIteration:
            if yielded:
                self.schedules.end_epoch(self._passes[iterator].progress, is_complete=True)
                self._passes.pop(sampler, None)
            raise
        # The script may begin another loop over the same sampler before this one ends.
        current = self._passes[iterator] = self._passes[iterator if yielded else sampler]
        current.progress.batch = current.pending.popleft()
        current.progress.delivered += 1
        self.schedules.on_batch(current.progress)
        return batch

    def length_of(self, sampler: Any) -> int | None:
        """Returns `EpochProgress.final_length` for the loop over this batch sampler, if there is one."""
        current = self._passes.get(sampler) if is_movable(sampler, self._link.size) else None
        return None if current is None or current.claims is None else current.progress.length_for_script()

    def begin_claims(self, sampler: BatchSampler, claims: Claims) -> None:
        """All ranks call this when they first train in a loop."""
        # A script that prefetches may have reached the end of a short loop already.
        if (current := self._passes.get(sampler)) is None:
            return
        current.progress.number = next(self._numbers)
        if current.fixed > self._fixed:
            self._fixed = max(map(int, self._link.gather("starting an epoch", b"%d" % current.fixed)))
        current.claims = self.schedules.claims = claims

    def _iterate(self, iterate: Function, sampler: BatchSampler) -> Iterator[list[int]]:
        rank, size = self._link.rank, self._link.size
        if not is_movable(sampler, size):
            yield from iterate(sampler)
            return
        current = self._passes[sampler] = _Pass(EpochProgress(0, size * len(sampler), len(sampler)))
        for indices in iterate(sampler):
            if current.claims is not None and current.fixed == self._fixed:
                break
            current.pending.append(current.fixed * size + rank)
            current.fixed += 1
            yield indices
        else:
            return
        order, progress = _whole_order(sampler.sampler), current.progress
        for number in current.claims.numbers(progress.number, current.fixed, self.schedules.batches_per_step):
            if (batch := current.fixed * size + number) >= progress.length:
                return
            current.pending.append(batch)
            step, owner = divmod(batch, size)
            span = sampler.batch_size * size
            yield order[step * span + owner : (step + 1) * span : size]


def is_movable(sampler: Any, size: int) -> bool:
    """Whether any rank can tell which examples this batch sampler gives to another."""
    inner = getattr(sampler, "sampler", None)
    return type(sampler) is BatchSampler and type(inner) is DistributedSampler and inner.num_replicas == size


def _whole_order(sampler: Any) -> list[int]:
    whole = copy.copy(sampler)
    whole.rank, whole.num_replicas, whole.num_samples = 0, 1, sampler.total_size
    return list(whole)
