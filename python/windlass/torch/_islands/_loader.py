"""Partitions data by worker first and by process second, and gives all processes equally many batches."""

import contextlib
import enum
from collections.abc import Generator, Iterator
from typing import Any

import numpy as np
from torch.utils.data import DistributedSampler

from ..._batches import Epoch, StreamEpoch
from ..._errors import diagnostic, refused, warn
from ..._runtime import _agreement, _fingerprint
from ..._runtime._island import Island
from ..._runtime._launcher import rank, worker_info, worker_settings, world_size
from ..._state import _random, _tree
from ..._state._devices import as_array
from ..._state._progress import Cursor
from ..._strategies import Strategy
from .. import _compat, _privacy, _registry
from .._data._epochs import IndexEpoch
from .._data._huggingface import node_split_of
from .._data._loader import PartitionedLoader
from .._data._order import Batching, Division, Indices, division_of_whole, length_of, sampler_of
from .._exchange._events import TrainingEvents
from .._exchange._training import Training
from . import _group
from ._parts import Parts
from ._sampling import JoinedBatching
from ._training import IslandTraining

_DRAWS_DIFFER = (
    "during training, each process draws other random numbers outside its loader, so a shuffle there that "
    "precedes a split needs a generator that is seeded with the epoch"
)


class _Scope(enum.Enum):
    """Who reads a loader with the same random numbers."""

    RUN = enum.auto()
    WORKER = enum.auto()
    PROCESS = enum.auto()


class IslandLoader(PartitionedLoader):
    """The loader of one process of an island.

    The leader runs each epoch as any worker does. Its batches are the sizes of the processes' batches. With a
    `JoinedBatching`, it plans the indices of each step and splits them. Otherwise every process reads its own
    loader.
    """

    # `IslandTraining` postpones the end of an epoch for all processes instead.
    queues_prefetched = False

    def __init__(self, loader: Any, partition: bool, labels: Any) -> None:
        super().__init__(loader, partition, labels, worker_settings()["mode"].startswith("fed"))
        self._labels, self._processes, self._is_compared = labels, _group.size(), False
        self._scope: _Scope | None = None
        self._started_epoch = -1
        self._is_private = bool(_privacy.wrappers_of(_registry.optimizers()))
        if self._is_private:
            # The accountant relies on the loader's own sampling.
            self._batching = self._fetcher = None
        elif self.has_indices and (joined := JoinedBatching.of(loader, labels, self._processes)):
            self._batching = joined if partition or joined.is_split else self._batching

    def _choose_division(self, partition: bool, is_federated: bool) -> Division:
        dataset, sampler = getattr(self.original, "dataset", self.original), sampler_of(self.original)
        is_distributed = isinstance(sampler, DistributedSampler)
        _, parts = (
            (sampler.rank, sampler.num_replicas) if is_distributed else node_split_of(dataset) or (0, 1)
        )
        spans_workers = world_size() > 1 and parts == world_size() * _group.size()
        if not partition or worker_info().partition == "own" or spans_workers:
            return Division.OWN
        return division_of_whole(dataset, is_federated)

    def compare_datasets(self, island: Island) -> None:
        """Finds out whether each process has loaded other examples. All processes call this."""
        batching, was_compared, self._is_compared = self._batching, self._is_compared, True
        if was_compared:
            return
        # A dataset of one process may have the length of a result of `windlass.shard` by chance.
        divisions = [
            Division(value) for value in island.combine("joining the run", self.division.value, list)
        ]
        self.division = next((found for found in divisions if found is not Division.OWN), Division.OWN)
        if not isinstance(batching, JoinedBatching):
            return
        dataset = self.original.dataset
        subset = as_array(getattr(sampler_of(self.original), "indices", ()))
        own = (
            (len(dataset), _tree.digest([subset])),
            [] if batching.is_split else _fingerprint.of_dataset(dataset),
        )

        def are_equal(found: list[Any]) -> bool:
            return all(n == own[0] and _fingerprint.are_equal(own[1], columns) for n, columns in found)

        if not island.combine("comparing datasets", own, are_equal):
            self._batching = Batching(self.original, self._labels)

    def total_examples(self) -> int:
        total = super().total_examples()
        is_whole = isinstance(self._batching, JoinedBatching) and not self._batching.is_split
        own = length_of(sampler_of(self.original)) or 0
        counts_one_process = self.division is Division.OWN and total == own * world_size() and not is_whole
        return total * self._processes if counts_one_process else total

    def count_fillers(self, training: TrainingEvents) -> None:
        assert isinstance(training, IslandTraining)
        own = 0 if length_of(self.original) is None else self.own_length(training.averages)

        def most(lengths: list[int]) -> int:
            return max(training.leading.strategy.gather_numbers(max(lengths), "joining the run"))

        self._padded_lengths = {own: training.island.combine("joining the run", own, most)}

    def batches(self, training: TrainingEvents, completed: list[int]) -> Generator[Any, None, None]:
        assert isinstance(training, IslandTraining)
        island = training.island
        self.compare_datasets(island)
        size = self._batching.size // island.size if isinstance(self._batching, JoinedBatching) else 0
        parts, key = Parts(island, self._fetcher, self._own_batches, self._examples_in, size), object()
        steps: Any = super().batches(training.leading, completed) if island.is_leader else None

        def lead() -> tuple[list[float], list[int]] | None:
            training.end_postponed()
            if parts.epoch is not None and training.postpone_end(key, parts.epoch, steps):
                return None
            sizes = next(steps, None)
            return None if sizes is None else (self._scales(training.leading, sizes), completed)

        first_step = training.step_count
        try:
            while True:
                self._parts = parts
                island.expose(parts)
                island.expose(self)
                if (step := island.run_on_leader("loading a batch", lead)) is None:
                    return
                scales, completed[:] = step
                training.on_batch(key, scales[island.index])
                yield parts.batch
                self.has_trained |= not island.is_leader and training.step_count > first_step
        except GeneratorExit:
            if steps is not None:
                steps.close()
            raise
        finally:
            training.on_epoch_end()

    def _scales(self, training: Training, sizes: list[int]) -> list[float]:
        """Returns each process's batch size relative to the mean of all whose gradients are averaged."""
        if self._is_private and not all(sizes):
            raise refused(
                "with Opacus, the processes of a worker need equally many batches",
                hint="pass the loader that make_private() returns",
            )
        if (examples := training.strategy.uneven_examples) is None:
            return [size * len(sizes) / sum(sizes) for size in sizes]
        totals = training.strategy.gather_numbers(examples, "loading a batch")
        return [size * len(sizes) * len(totals) / sum(totals) if examples else 0 for size in sizes]

    def _examples_in(self, batch: Any) -> int:
        return 1 if self._is_private else super()._examples_in(batch)

    def open_epoch(self, training: Training, cursor: Cursor) -> Epoch:
        strategy, parts = training.strategy, self._parts
        if _privacy.splits_batches(self.original):
            cursor.offset = 0
        # `windlass.steps` restores the generators before it reopens an epoch, which must not draw again.
        is_restored = cursor.is_resumed and strategy.progress.target is None
        generators = parts.capture_generators()
        if isinstance(self._batching, JoinedBatching):
            dataset = self.original.dataset
            parts.epoch = IndexEpoch(strategy, cursor, self._batching, self.division, parts, dataset)
        else:
            at_start = (cursor.details or {}).get("followers", generators)
            parts.restore_generators(at_start)
            parts.epoch = StreamEpoch(
                strategy, cursor, lambda: self._read_own(parts, strategy, cursor.epoch), sum
            )
            if cursor.details is not None:
                cursor.details["followers"] = at_start
        if is_restored:
            parts.restore_generators(generators)
        return parts.epoch

    def _read_own(self, parts: Parts, strategy: Strategy, epoch: int) -> Iterator[list[int]]:
        """Yields the sizes of the processes' batches.

        A loader that shuffles and then splits needs the same random numbers in all processes, whereas one
        that samples needs different ones. It is of the second kind if the same numbers give the same batch.
        """
        is_private, is_first = strategy.launcher.is_private, self._scope is None
        is_stream = self._fetcher is None
        if not is_stream:
            parts.draw_seed()
        if self._is_private or isinstance(self.original, Iterator) or is_stream and is_private:
            self._scope = _Scope.PROCESS
        elif self._scope is None:
            self._scope = _Scope.WORKER if is_private else _Scope.RUN
        seeds = {
            _Scope.RUN: _random.derive(strategy.launcher.seed, strategy.progress.training, epoch),
            _Scope.WORKER: _random.derive(*_random.draw_seeds()),
        }
        sizes = parts.start_own(epoch, seeds.get(self._scope))
        if is_first and self._scope is not _Scope.PROCESS:
            compares = self._scope is _Scope.RUN and self.division is Division.OWN and world_size() > 1
            is_common = compares and self._stream.is_first_batch_common(parts.batch, strategy, epoch)
            if (is_repeated := parts.have_same_batch()) or is_common:
                self._scope = _Scope.PROCESS if is_repeated else _Scope.WORKER
                sizes = parts.start_own(epoch, seeds.get(self._scope))
                if is_repeated and (not self._is_partitioning_off or compares and not is_common):
                    _warn_about_same_data()
        if any(sizes) and parts.have_same_batch():
            _warn_about_same_data()
        if not is_stream:
            self._check_overlap(parts.island.call(self._split_indices))
        while any(sizes):
            yield sizes
            sizes = parts.load_own()

    def _split_indices(self) -> Indices:
        """Returns this epoch's indices, or none if the sampler covers its dataset or repeats examples."""
        indices, batch_size = self._order.indices, max(self._order.sizes, default=0)
        is_split = (len(self.original.batch_sampler) + 1) * batch_size <= len(self.original.dataset)
        return indices if is_split and len(np.unique(indices)) == len(indices) else indices[:0]

    def _check_overlap(self, parts: list[Indices]) -> None:
        joined = np.concatenate(parts)
        # A sampler may pad its parts to equal lengths.
        if len(joined) - len(np.unique(joined)) >= len(parts):
            warn(
                "overlapping-samplers",
                "the samplers of a worker's processes overlap, so examples may be repeated or missed",
                hint=_DRAWS_DIFFER,
            )

    def _own_batches(self, epoch: int, seed: int | None) -> Iterator[Any]:
        """Returns this worker's part of this process's loader."""
        if self._batching is not None and self._fetcher is not None:
            with contextlib.nullcontext() if seed is None else _random.seeded(seed):
                order = self._batching.own(self.division, epoch)
            self._order = order
            return self._fetcher.load([order[batch] for batch in range(len(order))])
        is_own = self.division is Division.OWN or world_size() == 1
        if isinstance(self.original, list | tuple):
            return iter(self.original if is_own else self.original[rank() :: world_size()])
        if epoch == self._started_epoch:
            _compat.stop_persistent_workers(self.original)
        self._started_epoch = epoch
        if is_own and seed is not None:
            return self._stream.seeded_batches(self.read_all, seed)
        if is_own:
            return self.read_all()
        return self._stream.own_batches(lambda: _recording(self.read_all(), epoch), None, epoch)


def _warn_about_same_data() -> None:
    warn(
        "overlapping-samplers",
        "the loader does not split its data among the processes of a worker, so their examples overlap",
        hint="split it by torch.distributed.get_rank(), as a DistributedSampler does",
    )


def _recording(batches: Iterator[Any], epoch: int) -> Iterator[Any]:
    """Lets the leaders find out whether they read the same stream."""
    for position, batch in enumerate(batches, 1):
        if epoch == 0 and position.bit_count() == 1:
            with diagnostic():
                _agreement.record("streams", f"batch {position}", _fingerprint.checksum(0, batch))
        yield batch
