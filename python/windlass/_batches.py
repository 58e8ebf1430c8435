"""Delivers a worker's batches for one epoch, with fillers, and keeps its position up to date."""

import abc
import contextlib
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, NamedTuple

from ._errors import diagnostic, if_script_joins, refused, warn
from ._runtime import _fingerprint, _island
from ._runtime._launcher import rank, world_size
from ._state import _own_generators, _random
from ._state._progress import Cursor, Place
from ._strategies import Strategy

_END = object()


class Batch(NamedTuple):
    """A batch, and its part in the step."""

    data: Any
    # This is 0 for a filler, which a worker computes only because the others still have data.
    examples: int
    # Whether all workers' batches for this step have the same size.
    is_even: bool
    # The `Cursor.offset` after this batch.
    offset: int


class Epoch(abc.ABC):
    """The source of one epoch's batches."""

    # The number of this worker's batches that were complete before a restart.
    completed = 0

    def may_have_next(self) -> bool:
        """Whether `next` may return a batch. This must be the same on all workers, and load nothing."""
        return True

    def is_exhausted(self) -> bool:
        """Whether `next` is known to return no batch. Finding that out may load one."""
        return not self.may_have_next()

    @abc.abstractmethod
    def next(self) -> Batch | None:
        """Loads the next batch, or returns None at the end."""


class StreamEpoch(Epoch):
    """An epoch of any iterable. It can only resume by reading and discarding the completed batches."""

    def __init__(
        self,
        strategy: Strategy,
        cursor: Cursor,
        iterate: Callable[[], Iterable[Any]],
        count_examples: Callable[[Any], int],
        source: Any = None,
        sizes: Callable[[int], list[int]] | None = None,
    ) -> None:
        """`source` is the object that `iterate` reads, if it may have random number generators.

        `sizes` returns the sizes of all workers' batches from this worker's, if the others cannot be asked.
        """
        self._strategy, self._count_examples, self._sizes = strategy, count_examples, sizes
        # The offset counts the batches of all workers.
        self.completed = self._delivered = cursor.offset // world_size()
        if cursor.details is not None:
            # In the checkpoints of released Keras runs, the details are only the generators.
            _random.restore(cursor.details.get("random", cursor.details))
        saved, worker = cursor.details or {}, (rank(), world_size())
        saved = saved if saved.get("worker") == worker else {}
        cursor.details = {"random": _random.capture(), "worker": worker} if strategy.averages else None
        is_repeatable = strategy.averages and source is not None and not _random.has_secrets()
        if is_repeatable:
            cursor.details["generators"] = _rewind_generators(source, saved.get("generators", []))
        self._batches = iter(iterate())
        if is_repeatable:
            self._batches = _checking_first(strategy, self._batches, saved.get("first"), cursor.details)
        self._filler: Any = _END
        # What `is_exhausted` has loaded.
        self._ahead: list[Any] = []
        for self._filler in itertools.islice(self._batches, self._delivered):  # noqa: B020
            pass

    def is_exhausted(self) -> bool:
        if self._strategy.averages:
            return False  # Fillers may follow.
        self._ahead = self._ahead or [next(self._batches, _END)]
        return self._ahead[0] is _END

    def next(self) -> Batch | None:
        data = self._ahead.pop() if self._ahead else next(self._batches, _END)
        examples = 0 if data is _END else self._count_examples(data)
        sizes = (self._sizes or self._gather_sizes)(examples)
        if not any(sizes):
            return None
        if data is _END and self._filler is _END:
            raise refused(
                "this worker has no data for the epoch, but others do",
                hint="give every worker at least one batch, or use fewer workers",
            )
        self._filler = self._filler if data is _END else data
        self._delivered += 1
        return Batch(self._filler, examples, len(set(sizes)) == 1, self._delivered * world_size())

    def _gather_sizes(self, examples: int) -> list[int]:
        return self._strategy.gather_numbers(examples, "loading a batch")


def _rewind_generators(source: Any, saved: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Restores a stream's own generators to the start of the epoch, and returns their types and states."""
    generators = _own_generators.reachable(source, through_containers=True)
    kinds = [str(type(generator)) for generator in generators]
    if kinds == [kind for kind, _ in saved]:
        for generator, (_, state) in zip(generators, saved, strict=True):
            _own_generators.set_state(generator, state)
    return list(zip(kinds, map(_own_generators.state_of, generators), strict=True))


def _checking_first(
    strategy: Strategy, batches: Iterator[Any], expected: int | None, details: dict[str, Any]
) -> Iterator[Any]:
    """Yields the batches. Records the checksum of the first, and warns if a restart has changed it."""
    for batch in batches:
        if "first" not in details:
            details["first"] = expected
            with diagnostic():
                details["first"] = _fingerprint.checksum(0, batch)
            if expected not in (None, details["first"]):
                problem = "the stream begins with another batch than before the restart"
                hint = "derive its order from the number of the epoch, and turn off persistent_workers"
                if strategy.launcher.must_resume_exactly:
                    strategy.connection.start_over(problem, hint)
                warn(
                    "resumed-order",
                    f"{problem}, so the rest of this epoch may repeat some examples and miss others",
                    hint=hint,
                )
        yield batch


def deliver(strategy: Strategy, open_epoch: Callable[[Cursor], Epoch]) -> Generator[Batch, None, None]:
    """Yields the batches of one epoch. Checkpoints are taken, and restored, between them."""
    strategy.prepare()
    if not (strategy.is_over or strategy.progress.is_in_outer_epoch):
        strategy.begin_batches()
    cursor = strategy.progress.open_epoch()
    try:
        if cursor.is_skipped:
            _warn_about_skipping(strategy)
        else:
            # `windlass.steps` restores the generators before it reopens an epoch, which must not draw again.
            is_restored = cursor.is_resumed and strategy.progress.target is None
            with _random.preserved() if is_restored else contextlib.nullcontext():
                epoch = open_epoch(cursor)
            with strategy.following_batches():
                yield from _deliver_epoch(strategy, cursor, epoch)
    finally:
        strategy.uneven_examples = None
        strategy.progress.close_epoch(cursor)


def _deliver_epoch(strategy: Strategy, cursor: Cursor, epoch: Epoch) -> Iterator[Batch]:
    progress = strategy.progress
    if cursor.is_resumed:
        _warn_about_skipping(strategy)
    progress.reach(cursor)
    # After the run has stopped, an epoch has one batch: an empty one could raise in the script.
    is_first = True
    while epoch.may_have_next() and (is_first or not strategy.is_over):
        if strategy.is_finished:
            raise refused(
                "the script continues an epoch of a training that has finished",
                hint="create all models and optimizers before the loop"
                + if_script_joins(", and join with all of them at once", otherwise=""),
            )
        progress.reach(cursor)
        strategy.safe_point(Place.BATCH)
        if (batch := epoch.next()) is None:
            break
        cursor.offset = batch.offset
        if progress.batches_to_skip:
            progress.batches_to_skip -= 1
            continue
        is_first = False
        strategy.uneven_examples = None if batch.is_even else batch.examples
        cursor.steps_at_batch = progress.steps
        try:
            yield batch
        except GeneratorExit:
            # `zip` leaves its first loader when a later one has ended.
            if cursor.steps_at_inner_end == progress.steps and _island.current is None:
                _end_batches(strategy, cursor)
            raise
        strategy.complete_step()
    if cursor.is_resumed and is_first and not strategy.averages:
        progress.follows_empty_epoch = True
    _end_batches(strategy, cursor)


def _end_batches(strategy: Strategy, cursor: Cursor) -> None:
    if not (strategy.is_over or strategy.is_finished or strategy.progress.ends_within_another(cursor)):
        strategy.end_batches()


def _warn_about_skipping(strategy: Strategy) -> None:
    if strategy.progress.loop is None and strategy.progress.target is not None:
        warn(
            "resumed-plain-loop",
            "after the restart, the loader skips the completed batches, but the script's own variables and "
            "counters are not restored; a loop that counts its steps will take too many",
            hint="replace range() in the training loop with windlass.epochs() or windlass.steps()",
        )


def own_batches(
    strategy: Strategy, batches: Iterable[Any], count_examples: Callable[[Any], int]
) -> Generator[Batch, None, None]:
    """Yields one epoch of a worker's own batches, followed by fillers while other workers have more."""

    def open_epoch(cursor: Cursor) -> Epoch:
        if cursor.is_resumed and cursor.offset and strategy.progress.is_resized:
            warn(
                "resized-epoch",
                "the number of workers has changed, so the rest of the interrupted epoch repeats some "
                "examples and skips others",
                hint="this is expected once, because the data is partitioned again",
            )
        return StreamEpoch(strategy, cursor, lambda: batches, count_examples)

    yield from deliver(strategy, open_epoch)
