"""Derives the batches of a whole island from the DataLoader of one of its processes."""

import copy
from collections.abc import Iterator
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from ..._errors import diagnostic
from ..._runtime import _agreement, _fingerprint
from ..._state._objects import is_instance
from .. import _compat, _registry
from .._data._order import Batching

_UNAWARE_OF_RANKS = (RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler)


class JoinedBatching(Batching):
    """The batching of a whole island. Each batch has the examples of all processes for one step."""

    def __init__(self, dataset: Any, batches: BatchSampler, labels: Any, is_split: bool) -> None:
        super().__init__(DataLoader(dataset, batch_sampler=batches), labels)
        # Whether the script itself splits the dataset among its processes, which shows that they share it.
        self.is_split = is_split
        self.size = batches.batch_size
        sampler: Any = batches.sampler
        source = sampler.source if isinstance(sampler, _Unsplit) else sampler
        is_seedable = is_instance(source, "accelerate.data_loader", "SeedableRandomSampler")
        if type(source) is DistributedSampler or is_seedable and not source.replacement:
            self._covers_dataset, self.shuffles = len(sampler) == len(dataset), is_seedable or source.shuffle

    @classmethod
    def of(cls, loader: DataLoader[Any], labels: Any, processes: int) -> "JoinedBatching | None":
        """Returns None if it is unknown how the loader's sampler depends on the process."""
        batches, factor, is_split = _without_accelerate(loader), processes, False
        if batches is not loader.batch_sampler:
            factor, is_split = 1 if vars(loader.batch_sampler)["split_batches"] else processes, True
        if type(batches) is not BatchSampler:
            return None
        sampler: Any = batches.sampler
        if isinstance(sampler, DistributedSampler) and sampler.num_replicas == processes:
            # Lightning's wrapper only looks up the indices. Another subclass may split in its own way.
            if type(sampler).__name__ not in ("DistributedSampler", "DistributedSamplerWrapper"):
                return None
            sampler, is_split = _Unsplit(sampler), True
        elif not is_split and type(sampler) not in _UNAWARE_OF_RANKS:
            return None
        joined = BatchSampler(sampler, batches.batch_size * factor, batches.drop_last)
        return cls(loader.dataset, joined, labels, is_split)


def shuffles(loader: DataLoader[Any]) -> bool:
    """Whether a loader's order is random."""
    sampler = getattr(_without_accelerate(loader), "sampler", None)
    return sampler.shuffle if isinstance(sampler, DistributedSampler) else isinstance(sampler, RandomSampler)


@diagnostic()
def record_whole_loaders() -> None:
    """Has the workers compare the loaders in use that are split only among their processes."""
    for iterator in _registry.scan(_compat.LoaderIterator):
        sampler = getattr(_compat.sampler_of(iterator), "sampler", None)
        if isinstance(sampler, DistributedSampler) and sampler.shuffle:
            dataset, _ = _compat.position_of(iterator)
            if columns := _fingerprint.of_dataset(dataset):
                key = f"{len(dataset)} {sampler.rank} {sampler.seed} {sampler.epoch}"
                _agreement.record("whole loaders", key, columns)


def _without_accelerate(loader: Any) -> Any:
    is_wrapped = is_instance(loader.batch_sampler, "accelerate.data_loader", "BatchSamplerShard")
    return loader.batch_sampler.batch_sampler if is_wrapped else loader.batch_sampler


class _Unsplit:
    """The order that a `DistributedSampler` takes every n-th index of, without its padding."""

    def __init__(self, source: Any) -> None:
        self.source = source

    def __len__(self) -> int:
        return len(self.source.dataset)

    def __iter__(self) -> Iterator[int]:
        sampler = copy.copy(self.source)
        vars(sampler).update(num_replicas=1, rank=0, num_samples=len(self), total_size=len(self))
        yield from sampler
