"""Decides which indices of a DataLoader's dataset each worker loads, and in which batches."""

import enum
from collections.abc import Sized
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from ..._errors import if_script_joins, note, refused, warn
from ..._runtime import _partition
from ..._runtime._launcher import worker_info
from ..._state import _random
from ..._state._devices import as_array
from ._huggingface import node_split_of

Indices = NDArray[np.int64]
# A sampler with more indices than this is read as it goes, because it is probably meant to be endless.
_LENGTH_MAX = 1 << 28
# A worker whose examples have almost no weight gets a shorter epoch, after this many draws of one.
_DRAWS_MAX = 100


class Division(enum.Enum):
    """How the data is divided among the workers."""

    # All workers follow one order, and each takes a part of every epoch.
    SHARED = enum.auto()
    # Each worker keeps the examples that `--partition` assigns to it.
    FIXED = enum.auto()
    # The loader has only this worker's data.
    OWN = enum.auto()


def division_of(loader: Any, partition: bool, is_federated: bool) -> Division:
    """Returns how a loader is divided."""
    info, dataset = worker_info(), getattr(loader, "dataset", loader)
    sampler = sampler_of(loader)
    if not partition or info.partition == "own":
        return Division.OWN
    if isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1:
        if (sampler.num_replicas, sampler.rank) != (info.size, info.rank):
            raise refused(
                f"the DistributedSampler is for rank {sampler.rank} of {sampler.num_replicas}, but this is "
                f"worker {info.rank} of {info.size}",
                hint="pass num_replicas=windlass.world_size() and rank=windlass.rank(), or remove the "
                "sampler",
            )
        return Division.OWN
    if node_split_of(dataset) == (info.rank, info.size):
        return Division.OWN
    return division_of_whole(dataset, is_federated)


def sampler_of(loader: Any) -> Any:
    """Returns what draws the indices of a loader's examples, or None."""
    return getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))


def division_of_whole(dataset: Any, is_federated: bool) -> Division:
    """Like `division_of`, for a loader that does not split its dataset among the workers itself."""
    info = worker_info()
    if info.clients > 1 and total_if_sharded(dataset):
        note("the dataset is as long as a result of windlass.shard(), so it is not partitioned again")
        return Division.OWN
    return Division.FIXED if is_federated or info.partition != "iid" else Division.SHARED


def total_if_sharded(dataset: Any) -> int:
    """Returns the whole length if a dataset seems to come from `windlass.shard`, or else 0."""
    length = length_of(dataset)
    total = next((total for total, own in reversed(_partition.shards) if own == length), 0)
    return total or (total_if_sharded(dataset.dataset) if isinstance(dataset, Subset) else 0)


def length_of(value: Any) -> int | None:
    """Returns `len(value)`, or None if it has none."""
    try:
        return len(value) if isinstance(value, Sized) else None
    except (TypeError, NotImplementedError):
        return None


def has_indices(loader: Any) -> bool:
    """Whether a loader's batches can be listed as integer indices without loading them."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        return False
    if isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None:
        return False
    length = length_of(loader.batch_sampler)
    return length is not None and length * (loader.batch_size or 1) <= _LENGTH_MAX


def labels_of(dataset: Any) -> Any:
    """Returns one label per example, or None if the dataset does not expose them."""
    if isinstance(dataset, Subset):
        labels = labels_of(dataset.dataset)
        return None if labels is None else as_array(labels)[as_array(dataset.indices)]
    tensors: Any = getattr(dataset, "tensors", ())
    return getattr(dataset, "targets", tensors[1] if len(tensors) == 2 else None)


class Order:
    """The batches of an epoch: all indices end to end, and the size of each batch."""

    def __init__(self, indices: Indices, sizes: Indices) -> None:
        self.indices, self.sizes = indices, sizes
        self._ends = np.cumsum(sizes)

    def __len__(self) -> int:
        return len(self.sizes)

    def __getitem__(self, batch: int) -> Indices:
        return self.indices[self._ends[batch] - self.sizes[batch] : self._ends[batch]]

    def without_single_example(self) -> "Order":
        """Gives a last batch of one example another one, since BatchNorm cannot train on it otherwise."""
        if len(self) < 2 or self.sizes[-1] != 1 or self.sizes[-2] == 1:
            return self
        if self.sizes[-2] > 2:
            return Order(self.indices, np.append(self.sizes[:-2], [self.sizes[-2] - 1, 2]))
        return Order(np.append(self.indices, self.indices[0]), np.append(self.sizes[:-1], 2))

    @classmethod
    def of(cls, batches: list[Any]) -> "Order":
        """Returns the order of these batches, without the empty ones."""
        try:
            arrays = [
                as_array(batch).astype(np.int64, casting="same_kind") for batch in batches if len(batch)
            ]
            indices = np.concatenate([np.empty(0, np.int64), *arrays])
        except (TypeError, ValueError) as error:
            raise refused(
                "the loader's sampler yields indices that are not integers",
                hint=if_script_joins(
                    "partition the data yourself, and pass partition=False and iter(loader) to join()",
                    otherwise="index the dataset with integers, and look up the keys in its __getitem__",
                ),
            ) from error
        return cls(indices, np.array([len(array) for array in arrays], np.int64))


class Batching:
    """The way in which one DataLoader's batches are drawn and regrouped."""

    def __init__(self, loader: DataLoader[Any], labels: Any) -> None:
        self._loader, self._labels = loader, labels
        batch_sampler: Any = loader.batch_sampler
        self._batch_sampler = batch_sampler
        self._is_regular = type(self._batch_sampler) is BatchSampler
        self.drops_last: bool = self._is_regular and self._batch_sampler.drop_last
        sampler: Any = self._batch_sampler.sampler if self._is_regular else None
        is_plain = type(sampler) in (RandomSampler, SequentialSampler) and not getattr(
            sampler, "replacement", False
        )
        self._covers_dataset = is_plain and len(sampler) == length_of(loader.dataset)
        self.shuffles = type(sampler) is RandomSampler
        # A worker can keep as many of the examples that such a sampler draws as `count` has announced.
        self._replaces = type(sampler) in (RandomSampler, WeightedRandomSampler) and sampler.replacement
        self._is_subset = type(sampler) is SubsetRandomSampler
        self._rows: Indices | None = None

    def draw(self) -> Order:
        """Returns the loader's own next epoch, including a last batch that it would drop."""
        if not self._is_regular:
            return Order.of(list(self._batch_sampler))
        return self.regroup(Order.of([list(self._batch_sampler.sampler)]).indices, keeps_last=True)

    def regroup(self, indices: Indices, keeps_last: bool = False) -> Order:
        """Groups indices into batches of the loader's size."""
        size = self._batch_sampler.batch_size
        full, rest = divmod(len(indices), size)
        sizes = [size] * full + ([rest] if rest and (keeps_last or not self.drops_last) else [])
        return Order(indices[: sum(sizes)], np.array(sizes, np.int64))

    def select(self, order: Order, keep: NDArray[np.bool_]) -> Order:
        """Returns the batches that remain of an order if only some of its positions are kept."""
        if self._is_regular:
            return self.regroup(order.indices[keep])
        parts = np.split(keep, np.cumsum(order.sizes)[:-1])
        return Order.of([order[batch][parts[batch]] for batch in range(len(order))])

    def own(self, division: Division, epoch: int) -> Order:
        """Returns this worker's batches, without communicating."""
        rank, size, *_ = worker_info()
        if division is Division.FIXED and self._replaces:
            return self.regroup(self._draw_own())
        if division is not Division.SHARED:
            order = self.draw()
            is_kept = np.ones(len(order.indices), bool)
            return self.select(
                order, is_kept if division is Division.OWN else np.isin(order.indices, self.rows())
            )
        return self.common(epoch, slice(rank, None, size))

    def _own_count(self) -> int | None:
        """Returns this worker's examples per epoch in a fixed partition, if their number is constant."""
        if self._covers_dataset:
            return len(self.rows())
        if self._is_subset:
            return int(np.isin(as_array(self._batch_sampler.sampler.indices), self.rows()).sum())
        if self._replaces:
            return -(-len(self._batch_sampler.sampler) * len(self.rows()) // len(self._loader.dataset))  # type: ignore[arg-type]
        return None

    def _draw_own(self) -> Indices:
        count, own = self._own_count() or 0, np.empty(0, np.int64)
        for _ in range(_DRAWS_MAX):
            drawn = self.draw().indices
            if len(own := np.concatenate([own, drawn[np.isin(drawn, self.rows())]])) >= count:
                break
        return own[:count]

    def common(self, epoch: int, part: slice = slice(None)) -> Order:
        """Returns an order that all workers can compute, or a part of it."""
        seed = worker_info().seed
        if self._covers_dataset:
            indices = np.arange(len(self._batch_sampler.sampler))
            if self.shuffles:
                indices = np.random.default_rng((seed, epoch)).permutation(len(indices))
            return self.regroup(indices[part])
        with _random.seeded(seed, epoch):
            return Order.of(list(self._batch_sampler)[part])

    def rows(self) -> Indices:
        """Returns the examples that `--partition` assigns to this worker."""
        if self._rows is None:
            dataset: Any = self._loader.dataset
            self._rows = _partition.rows(
                len(dataset), lambda: labels_of(dataset) if self._labels is None else self._labels
            )
        return self._rows

    def warn_if_count_varies(self, division: Division) -> None:
        """Called when the script asks for the result of `count`."""
        if division is Division.FIXED and self._own_count() is None and worker_info().clients > 1:
            warn(
                "estimated-length",
                "len(loader) is only an estimate, because each worker keeps just its own examples of those "
                "that the sampler draws; a custom batch sampler also gives smaller batches",
                hint="partition the dataset with windlass.shard(), and build the sampler from the result",
            )

    def count(self, division: Division, averages: bool) -> int:
        """Returns the number of this worker's real batches per epoch, or of all steps if `averages`."""
        rank, size, *_ = worker_info()
        batches = len(self._batch_sampler)
        if division is Division.OWN:
            return batches
        if division is Division.FIXED:
            if (examples := self._own_count()) is not None:
                return len(self.regroup(np.arange(examples)))
            return -(-batches * len(self.rows()) // len(self._loader.dataset))  # type: ignore[arg-type]
        if averages:
            return batches // size if self.drops_last else -(-batches // size)
        if self._covers_dataset:
            return len(self.regroup(np.arange(rank, len(self._batch_sampler.sampler), size)))
        return len(range(rank, batches, size))
