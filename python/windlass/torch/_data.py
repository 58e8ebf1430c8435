"""Gives each worker its data partition, reshuffled every epoch."""

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, Protocol

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, Sampler, SequentialSampler

from .._launcher import rank, seed, world_size

# The DataLoader arguments that a partitioned copy takes from the original.
_COPIED_OPTIONS = (
    "batch_size",
    "num_workers",
    "collate_fn",
    "pin_memory",
    "drop_last",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "generator",
    "prefetch_factor",
    "persistent_workers",
)


class RunStatus(Protocol):
    """Lets a loader stop when the run ends."""

    is_over: bool


class _PartitionSampler(Sampler[int]):
    """Yields the indices of this worker's examples. The next epoch omits the first `skip` of them."""

    def __init__(self, length: int, shuffle: bool) -> None:
        self._length, self._shuffle, self._epoch, self.skip = length, shuffle, 0, 0

    def __len__(self) -> int:
        return len(range(rank(), self._length, world_size()))

    def __iter__(self) -> Iterator[int]:
        order = np.arange(self._length)
        if self._shuffle:
            order = np.random.default_rng((seed(), self._epoch)).permutation(self._length)
        self._epoch += 1
        indices: list[int] = order[rank() :: world_size()].tolist()
        skip, self.skip = self.skip, 0
        return iter(indices[skip:])


class PartitionedLoader:
    """Yields this worker's batches, and counts the batches and examples."""

    def __init__(self, loader: Any, sampler: _PartitionSampler | None) -> None:
        self._loader, self._sampler = loader, sampler
        self._run: RunStatus | None = None
        self._batches_to_skip = 0
        self.batches = 0
        self.examples_since_step = 0

    def attach(self, run: RunStatus, completed_batches: int) -> "PartitionedLoader":
        """Makes the loader stop when `run` ends, and skip the batches completed before a restart."""
        self._run, self._batches_to_skip = run, completed_batches
        self.batches += completed_batches
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader) if self._sampler else len(range(rank(), len(self._loader), world_size()))

    def _start_epoch(self) -> Iterator[Any]:
        if self._sampler is None:
            # With a custom order, every worker iterates over the whole loader and takes every n-th batch.
            return itertools.islice(self._loader, rank(), None, world_size())
        skip, self._batches_to_skip = self._batches_to_skip, max(self._batches_to_skip - len(self), 0)
        self._sampler.skip = min(skip, len(self)) * (self._loader.batch_size or 1)
        batches: Iterator[Any] = iter(self._loader)
        return batches

    def __iter__(self) -> Iterator[Any]:
        for batch in self._start_epoch():
            if self._run is not None and self._run.is_over:
                return
            if self._sampler is None and self._batches_to_skip:
                self._batches_to_skip -= 1
                continue
            self.batches += 1
            self.examples_since_step += _batch_size(batch)
            yield batch


def _batch_size(batch: Any) -> int:
    """Returns the length of the first tensor in a batch."""
    if isinstance(batch, torch.Tensor):
        return len(batch) if batch.dim() else 1
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    return _batch_size(batch[0]) if isinstance(batch, (list, tuple)) and batch else 1


def _has_default_sampler(loader: Any) -> bool:
    """Whether `loader` is a DataLoader that covers its whole dataset, in order or shuffled."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    sampler: Any = loader.sampler
    is_default = loader.batch_size is not None and type(sampler) in (RandomSampler, SequentialSampler)
    return is_default and len(sampler) == len(sampler.data_source)


def is_partitioned(loader: DataLoader[Any]) -> bool:
    """Whether `loader` already yields only this worker's examples."""
    return isinstance(loader.sampler, _PartitionSampler)


def partition(loader: Any) -> PartitionedLoader:
    """Returns a loader that yields only this worker's examples."""
    if isinstance(loader, PartitionedLoader):
        return loader
    if not _has_default_sampler(loader):
        return PartitionedLoader(loader, None)
    sampler = _PartitionSampler(len(loader.dataset), type(loader.sampler) is RandomSampler)
    options = {name: getattr(loader, name) for name in _COPIED_OPTIONS}
    return PartitionedLoader(DataLoader(loader.dataset, sampler=sampler, **options), sampler)
