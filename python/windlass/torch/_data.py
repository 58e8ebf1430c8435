"""Gives each worker its part of the data, dealt anew for each pass."""

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, Protocol

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, Sampler, SequentialSampler

from .._launcher import rank, seed, size


class Progress(Protocol):
    """Whether a run is over, for the loaders in it."""

    is_over: bool


class _Part(Sampler[int]):
    """The examples of this worker, dealt anew for each pass over the data."""

    def __init__(self, length: int, shuffle: bool) -> None:
        self._length, self._shuffle, self._pass, self.skipped = length, shuffle, 0, 0

    def __len__(self) -> int:
        return len(range(rank(), self._length, size()))

    def __iter__(self) -> Iterator[int]:
        order = np.arange(self._length)
        if self._shuffle:
            order = np.random.default_rng((seed(), self._pass)).permutation(self._length)
        self._pass += 1
        mine: list[int] = order[rank() :: size()].tolist()
        skipped, self.skipped = self.skipped, 0
        return iter(mine[skipped:])


class PartLoader:
    """The batches of this worker. Counts the batches and examples that it gives."""

    def __init__(self, loader: Any, part: _Part | None) -> None:
        self._loader, self._part = loader, part
        self._run: Progress | None = None
        # The batches that an earlier life of this worker has done, or the run before it was resumed.
        self._done = 0
        self.batches = 0
        # Examples since the last optimizer step.
        self.given = 0

    def join(self, run: Progress, done: int) -> "PartLoader":
        """Ends with this run, and leaves out so many batches that are done."""
        self._run, self._done = run, done
        self.batches += done
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader) if self._part else len(range(rank(), len(self._loader), size()))

    def _batches(self) -> Iterator[Any]:
        if self._part is None:
            # Whoever has an order of its own goes through all of it, and each worker takes every n-th batch.
            return itertools.islice(self._loader, rank(), None, size())
        done, self._done = self._done, max(self._done - len(self), 0)
        self._part.skipped = min(done, len(self)) * (self._loader.batch_size or 1)
        batches: Iterator[Any] = iter(self._loader)
        return batches

    def __iter__(self) -> Iterator[Any]:
        for batch in self._batches():
            if self._run is not None and self._run.is_over:
                return
            if self._part is None and self._done:
                self._done -= 1
                continue
            self.batches += 1
            self.given += _examples(batch)
            yield batch


def _examples(batch: Any) -> int:
    """The number of examples in a batch: the length of the first tensor in it."""
    if isinstance(batch, torch.Tensor):
        return len(batch) if batch.dim() else 1
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    return _examples(batch[0]) if isinstance(batch, (list, tuple)) and batch else 1


def _is_plain(loader: Any) -> bool:
    """Whether a loader goes through all of its data, in order or shuffled."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    sampler: Any = loader.sampler
    is_usual = loader.batch_size is not None and type(sampler) in (RandomSampler, SequentialSampler)
    return is_usual and len(sampler) == len(sampler.data_source)


def is_part(loader: DataLoader[Any]) -> bool:
    """Whether this loader has the examples of this worker alone."""
    return isinstance(loader.sampler, _Part)


def deal(loader: Any) -> PartLoader:
    """A loader with the examples of this worker alone."""
    if isinstance(loader, PartLoader):
        return loader
    if not _is_plain(loader):
        return PartLoader(loader, None)
    part = _Part(len(loader.dataset), type(loader.sampler) is RandomSampler)
    same = ("num_workers", "collate_fn", "pin_memory", "drop_last", "timeout", "worker_init_fn")
    more = ("multiprocessing_context", "generator", "prefetch_factor", "persistent_workers")
    options = {name: getattr(loader, name) for name in same + more}
    return PartLoader(DataLoader(loader.dataset, batch_size=loader.batch_size, sampler=part, **options), part)
