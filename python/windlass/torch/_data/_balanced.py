"""Loads an epoch under `--balance`, in which a worker claims each batch when it needs one."""

import itertools
from collections import deque
from collections.abc import Iterator

from ..._batches import Batch, Epoch
from ..._errors import warn
from ..._runtime._launcher import rank, world_size
from ..._state._progress import Cursor
from ..._strategies import Strategy
from .._exchange._schedules import EpochProgress, Schedules
from ._epochs import Fetcher
from ._order import Batching, Division, Indices


class BalancedEpoch(Epoch):
    """An epoch whose offset counts this worker's batches. Its first one is fixed, so that none is empty."""

    def __init__(
        self, strategy: Strategy, cursor: Cursor, batching: Batching, fetcher: Fetcher, schedules: Schedules
    ) -> None:
        assert strategy.claims is not None
        progress = strategy.progress
        fetcher.draw_seed(is_repeated=cursor.is_resumed and progress.target is None)
        if cursor.is_resumed and cursor.offset and progress.is_resized:
            cursor.offset = 0
            warn(
                "resized-epoch",
                "the number of workers has changed, so the interrupted epoch starts again",
                hint="this is expected once, because the batches of the earlier workers are unknown",
            )
        self._claims, self._schedules = strategy.claims, schedules
        self._number = progress.trained_number(cursor)
        self._order, self.completed = batching.common(self._number), cursor.offset
        own_length = batching.count(Division.SHARED, averages=False)
        self.progress = EpochProgress(
            self._number, len(self._order), own_length, cursor.is_resumed, progress.follows_empty_epoch
        )
        self.progress.completed = self.completed
        # The batches that are being loaded.
        self._pending = deque[int]()
        self._fetcher, self._claimed = fetcher, self._claim()
        self.reload()

    def reload(self) -> None:
        """Starts loading the remaining batches, after the fetcher has been used for others."""
        pending = [self._order[batch] for batch in self._pending]
        self._data = self._fetcher.load(itertools.chain(pending, self._claimed))

    def first_indices(self, batches: int) -> Indices:
        """Returns the examples of this worker's first batch. A loop that does not train gets no other."""
        return self._order[rank() % world_size()]

    def _claim(self) -> Iterator[Indices]:
        first = [] if self.completed else [rank() % world_size()]
        per_step, start = self._schedules.batches_per_step, max(self.completed - 1, 0)
        claimed = (world_size() + n for n in self._claims.numbers(self._number, 1, per_step, start))
        for batch in itertools.chain(first, claimed):
            if batch >= len(self._order):
                return
            self._pending.append(batch)
            yield self._order[batch]

    def next(self) -> Batch | None:
        for data in self._data:
            progress = self.progress
            progress.batch, progress.delivered = self._pending.popleft(), progress.delivered + 1
            self._schedules.on_batch(progress)
            return Batch(
                data, int(self._order.sizes[progress.batch]), True, self.completed + progress.delivered
            )
        return None

    def close(self, is_complete: bool) -> None:
        """Called when the script has left its loop."""
        self._schedules.end_epoch(self.progress, is_complete)
