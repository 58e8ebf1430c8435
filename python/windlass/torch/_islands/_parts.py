"""Loads the batches of an island's processes in lockstep."""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ..._batches import Epoch
from ..._errors import refused
from ..._runtime import _fingerprint
from ..._runtime._island import Island
from ..._state import _random
from .._data._epochs import Fetcher
from .._data._order import Indices


class Parts(Fetcher):
    """One epoch of one process. The leader's directs the others, and yields the sizes of all batches."""

    def __init__(
        self,
        island: Island,
        fetcher: Any,
        own_batches: Callable[[int, int | None], Iterator[Any]],
        examples_in: Callable[[Any], int],
        part_size: int,
    ) -> None:
        self.island, self._fetcher, self._part_size = island, fetcher, part_size
        self._own_batches, self._examples_in = own_batches, examples_in
        self.epoch: Epoch | None = None
        # This process's latest batch. It is repeated as a filler while other processes have more.
        self.batch: Any = None
        self._data: Iterator[Any] = iter(())

    def capture_generators(self) -> list[Any]:
        return self.island.call(self._capture)[1:]

    def restore_generators(self, states: list[Any]) -> None:
        if len(states) + 1 == self.island.size:
            self.island.tell_each(self._restore, [[state] for state in states])

    def draw_seed(self, is_repeated: bool = False) -> None:
        self.island.call(self._draw_seed, is_repeated)

    def load(self, batches: Iterable[Indices]) -> Iterator[list[int]]:
        batches = list(batches)
        self.island.call(self._start_parts, batches)
        return map(self._load_parts, batches)

    def start_own(self, epoch: int, seed: int | None) -> list[int]:
        """Has every process begin its own loader, and load a batch. Without a seed, their draws differ."""
        self.island.call(self._start_own, epoch, seed)
        if any(sizes := self.load_own()) and not all(sizes):
            raise refused(
                f"process {sizes.index(0)} of the worker has no batch for the epoch, but others do",
                hint="give every process at least one batch",
            )
        return sizes

    def load_own(self) -> list[int]:
        """Has every process load its next batch."""
        return self.island.call(self._load_own)

    def have_same_batch(self) -> bool:
        """Whether several processes have loaded the same batch."""
        return self.island.size > 1 and len(set(self.island.call(self._checksum))) == 1

    def _load_parts(self, indices: Indices) -> list[int]:
        self.island.call(self._load_part)
        return [len(self._part(indices, index)) for index in range(self.island.size)]

    def _part(self, indices: Indices, index: int) -> Indices:
        """Splits as a `DistributedSampler` does, but avoids the single examples that BatchNorm rejects."""
        size = self.island.size
        count = max(min(size, len(indices) // 2), 1) if self._part_size > 2 else size
        return indices[index::count] if index < count else indices[:0]

    # The leader has all processes call the following methods.

    def _capture(self) -> Any:
        return _random.capture()

    def _restore(self, state: Any) -> None:
        _random.restore(state)

    def _draw_seed(self, is_repeated: bool) -> None:
        self._fetcher.draw_seed(is_repeated)

    def _start_parts(self, batches: list[Indices]) -> None:
        parts = (self._part(indices, self.island.index) for indices in batches)
        self._data = self._fetcher.load(
            [part if len(part) else self._part(batch, 0) for part, batch in zip(parts, batches, strict=True)]
        )

    def _load_part(self) -> None:
        self.batch = next(self._data)

    def _start_own(self, epoch: int, seed: int | None) -> None:
        self._data = self._own_batches(epoch, seed)

    def _load_own(self) -> int:
        with contextlib.suppress(StopIteration):
            self.batch = next(self._data)
            return self._examples_in(self.batch)
        return 0

    def _checksum(self) -> int:
        return _fingerprint.checksum(0, self.batch)
