"""Plans and loads one epoch of a DataLoader whose batches are known by their indices."""

import zlib
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Subset

from ..._batches import Batch, Epoch
from ..._errors import if_script_joins, refused, warn
from ..._runtime._launcher import rank, worker_info, world_size
from ..._state._devices import as_array
from ..._state._progress import Cursor
from ..._strategies import Average, Strategy
from .._compat import is_batch_norm
from .._model._replica import PrivateGenerator, TorchReplica
from ._order import Batching, Division, Indices, Order, length_of

# The DataLoader arguments that the copy takes from the original.
_COPIED_OPTIONS = (
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
)


class Fetcher:
    """A copy of a DataLoader that loads whichever batches it is given."""

    def __init__(self, original: DataLoader[Any]) -> None:
        self._original = original
        self._batches: Iterable[Indices] = []
        self._has_workers = False
        options = {name: getattr(original, name) for name in _COPIED_OPTIONS}
        self._copy = DataLoader(original.dataset, batch_sampler=self, **options)
        vars(self._copy)["is_windlass_copy"] = True

    def __iter__(self) -> Iterator[list[int]]:
        return (indices.tolist() for indices in self._batches)

    def draw_seed(self, is_repeated: bool = False) -> None:
        """Draws the seed of the loader's processes, as the original does before it draws its order.

        `is_repeated` means that the loader's generator has been restored to a state after this draw.
        """
        if not self._has_workers:
            generator = None if is_repeated else self._original.generator
            state = (generator or torch.default_generator).get_state()
            seed = torch.empty((), dtype=torch.int64).random_(generator=generator)
            # A DataLoader draws on the default device.
            self._copy.generator = PrivateGenerator(seed.device)
            if rank() == 0 and seed.is_cpu:
                # The copy draws the same seed, so one worker augments its examples like a single process.
                self._copy.generator.set_state(state)
            else:
                self._copy.generator.manual_seed(int(seed) ^ rank())
        self._has_workers = self._original.persistent_workers

    def load(self, batches: Iterable[Indices]) -> Iterator[Any]:
        """Starts loading these batches."""
        self._batches = batches
        if not batches:
            return iter(())
        return iter(self._copy)


class IndexEpoch(Epoch):
    """An epoch that loads only this worker's batches, and resumes without loading the completed ones."""

    def __init__(
        self,
        strategy: Strategy,
        cursor: Cursor,
        batching: Batching,
        division: Division,
        fetcher: Fetcher,
        dataset: Any,
        all_draw: bool = False,
    ) -> None:
        """With `all_draw`, every worker draws an order, so that generators that were alike stay so."""
        fetcher.draw_seed(is_repeated=cursor.is_resumed and strategy.progress.target is None)
        if not isinstance(strategy, Average):
            steps, self.completed = independent_steps(
                _own_order(strategy, batching, division, cursor.epoch), cursor.offset
            )
        elif division is Division.SHARED:
            if all_draw and cursor.details is None and not strategy.peers.is_leader:
                batching.draw()
            steps, self.completed = _shared_steps(strategy, cursor, batching, dataset)
        else:
            steps, self.completed = _padded_steps(strategy, cursor, batching, division)
        skipped = min(strategy.progress.batches_to_skip, len(steps))
        strategy.progress.batches_to_skip -= skipped
        self.completed += skipped
        # Until it is loaded, the data of a step is its indices.
        self.steps, self._next = steps[skipped:], 0
        self._fetcher = fetcher
        self.reload()

    def reload(self) -> None:
        """Starts loading the remaining batches, after the fetcher has been used for others."""
        self._data = self._fetcher.load([step.data for step in self.steps[self._next :]])

    @property
    def remaining(self) -> int:
        """The number of batches that have not been delivered."""
        return len(self.steps) - self._next

    def add_filler(self, like: int) -> None:
        """Appends a filler with the examples of the step that had this many others before it."""
        self.steps.append(Batch(self.steps[like].data, 0, False, self.steps[-1].offset))
        self.reload()

    def first_indices(self, batches: int) -> Indices:
        """Returns the examples of this worker's first batches."""
        return np.concatenate([step.data for step in self.steps[:batches]])

    def may_have_next(self) -> bool:
        return self._next < len(self.steps)

    def next(self) -> Batch:
        step = self.steps[self._next]
        self._next += 1
        return step._replace(data=next(self._data))


def _own_order(strategy: Strategy, batching: Batching, division: Division, epoch: int) -> Order:
    """A partition may end with a batch of one example, although the whole dataset does not."""
    order, replica = batching.own(division, epoch), strategy.replica
    modules = (
        (m for root in replica.modules for m in root.modules()) if isinstance(replica, TorchReplica) else ()
    )
    is_partitioned = worker_info().clients > 1 and not strategy.launcher.is_site
    return order.without_single_example() if is_partitioned and any(map(is_batch_norm, modules)) else order


def independent_steps(order: Order, offset: int) -> tuple[list[Batch], int]:
    """Returns the steps after `offset`, and the number before it, of a worker that needs no fillers.

    The offset counts examples as if all workers were equally far.
    """
    ends = np.cumsum(order.sizes) * world_size()
    first = int(np.searchsorted(ends, offset, side="right"))
    return [Batch(order[i], int(order.sizes[i]), True, int(ends[i])) for i in range(first, len(order))], first


def _shared_steps(
    strategy: Average, cursor: Cursor, batching: Batching, dataset: Any
) -> tuple[list[Batch], int]:
    """The workers take consecutive batches of rank 0's order. The offset counts examples."""
    if len(set(strategy.gather_numbers(_identity(dataset), "starting an epoch"))) > 1:
        raise refused(
            "the workers have different datasets, so they cannot share one order",
            hint="give random_split() a seeded generator"
            + if_script_joins("; if each worker has its own data, pass partition=False", otherwise=""),
        )
    if cursor.details is None:
        cursor.details = strategy.peers.broadcast(lambda: _details(batching.draw()), "starting an epoch")
    whole, size = Order(cursor.details["indices"], cursor.details["sizes"]), world_size()
    order = batching.select(whole, np.arange(len(whole.indices)) >= cursor.offset)
    steps, offset = [], cursor.offset
    for first in range(0, len(order), size):
        sizes = order.sizes[first : first + size]
        if len(sizes) < size and batching.drops_last:
            break
        offset += int(sizes.sum())
        is_even, is_real = len(sizes) == size and np.all(sizes == sizes[0]), rank() < len(sizes)
        indices = order[first + rank()] if is_real else whole[0]
        steps.append(Batch(indices, len(indices) if is_real else 0, bool(is_even), offset))
    return steps, max(batching.count(Division.SHARED, averages=True) - len(steps), 0)


def _padded_steps(
    strategy: Average, cursor: Cursor, batching: Batching, division: Division
) -> tuple[list[Batch], int]:
    """Each worker takes its own batches, and fillers if others have more. The offset counts steps."""
    if cursor.details is not None and cursor.details["workers"] != world_size():
        cursor.details, cursor.offset = None, 0
        warn(
            "resized-epoch",
            "each worker has its own data and their number has changed, so the interrupted epoch starts "
            "again",
            hint="to train only the remaining examples, let Windlass partition the loader",
        )
    if cursor.details is None:
        cursor.details = _details(_own_order(strategy, batching, division, cursor.epoch))
    order = Order(cursor.details["indices"], cursor.details["sizes"])
    strategy.gather_numbers(0, "starting an epoch")
    all_sizes = list(strategy.peers.gather(order.sizes, "starting an epoch").values())
    count = max(map(len, all_sizes))
    if count and not len(order):
        raise refused(
            "this worker has no batch for the epoch, but others do",
            hint="give every worker at least one batch, or use fewer workers",
        )
    table = np.array([np.pad(sizes, (0, count - len(sizes))) for sizes in all_sizes])
    is_even = (table.min(axis=0) == table.max(axis=0)).tolist()
    steps = [
        Batch(order[i if i < len(order) else 0], len(order[i]) if i < len(order) else 0, is_even[i], i + 1)
        for i in range(cursor.offset, count)
    ]
    return steps, cursor.offset


def _details(order: Order) -> dict[str, Any]:
    return {"indices": order.indices, "sizes": order.sizes, "workers": world_size()}


def _identity(dataset: Any) -> int:
    """Returns a hash of a dataset's length and, for a split, of the examples that it has."""
    if isinstance(dataset, Subset):
        return zlib.crc32(
            as_array(dataset.indices).astype(np.int64).tobytes(), _identity(dataset.dataset) & 0xFFFFFFFF
        )
    return length_of(dataset) or 0
