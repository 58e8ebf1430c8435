"""Tracks how far a script is in one training, and leads a restarted script back to a saved position.

A restarted script runs from its first line. Until it reaches the saved position, `windlass.epochs` jumps
ahead, and loaders yield nothing for the epochs that are complete. The saved state is restored on arrival.
"""

import dataclasses
import enum
from collections.abc import Callable
from typing import Any, NamedTuple

from .._errors import refused
from . import _objects, _random


class Place(enum.IntEnum):
    """The kinds of points in a script at which it can resume."""

    # The script asks a loader for a batch.
    BATCH = 1
    # An iteration of `windlass.epochs` or `windlass.steps` begins.
    LOOP = 2
    # The script calls `finish`.
    FINISH = 3


class Position(NamedTuple):
    """A point in a script. Here, an epoch is any iteration over a training loader."""

    training: int
    steps: int
    place: int
    # The number of `windlass.epochs` or `windlass.steps` loops that have begun.
    loops: int
    # The iteration of the current loop, or -1 outside of one, and the epochs that began before it.
    iteration: int
    earlier_epochs: int
    epochs: int
    # The current epoch, or -1 between epochs, and the `Cursor.offset` in it.
    epoch: int
    offset: int


@dataclasses.dataclass
class Cursor:
    """The position within one epoch."""

    epoch: int
    # How much of the epoch is complete, in a unit that the loader chooses.
    offset: int = 0
    # What the loader needs to continue the epoch, such as its order, for `_tree.dumps`.
    details: Any = None
    # Whether the epoch was complete, or was in progress, before a restart.
    is_skipped: bool = False
    is_resumed: bool = False
    has_trained: bool = False
    # Whether any worker could load any batch of the epoch, as `--balance` requires.
    is_shared: bool = False
    # The steps when the epoch began, and when the script got its latest batch.
    steps_at_start: int = 0
    steps_at_batch: int = -1
    # If it continues beyond an epoch that began before it, as that of a second loader may, the steps of that.
    outlived_steps: int = 0
    # The steps when an epoch within this one last ended.
    steps_at_inner_end: int = -1


@dataclasses.dataclass
class Loop:
    """A `windlass.epochs` or `windlass.steps` loop."""

    state: list[Any]
    counts_steps: bool
    # The number of iterations, if it is known.
    count: int | None = None
    iteration: int = 0
    earlier_epochs: int = 0
    # The steps when the current iteration began, and those of the previous iteration.
    steps_at_start: int | None = None
    steps_per_iteration: int = 1
    is_running: bool = True
    # Whether the script has left it with `break`.
    is_broken: bool = False
    # The global generators as of the start of the current epoch, from which the script may draw its order.
    random: dict[str, Any] | None = None

    @property
    def is_in_last_iteration(self) -> bool:
        """Whether the script is in the body of the loop for the last time."""
        return self.iteration + 1 == self.count


class Target(NamedTuple):
    """The position that a restarted script must reach."""

    position: Position
    # The result of `Progress.capture`, if there is one. It may be older than the position.
    saved: dict[str, Any] | None
    on_arrival: Callable[[], None]
    # Called with a reason if the script cannot reach the position. If it returns, the script continues as is.
    on_failure: Callable[[str], None]


class Progress:
    """The steps, loops and epochs of one training."""

    def __init__(self, training: int) -> None:
        self.training = training
        self.steps = 0
        self.target: Target | None = None
        # The batches that this worker must still skip, if nothing else is known about its position.
        self.batches_to_skip = 0
        # Whether the script has resumed after the last batch of an epoch, and has not trained since.
        self.follows_empty_epoch = False
        # Whether the script resumes at a position that it saved with another number of workers.
        self.is_resized = False
        # The `is_shared` of the latest epoch in which the script has trained.
        self.has_shared_epoch = False
        self._epochs = 0
        self._loops: list[Loop] = []
        self._cursors: dict[int, Cursor] = {}
        # The cursor of the latest batch.
        self._latest: Cursor | None = None
        # The epochs in which the script only inspected or evaluated the data. They are never skipped.
        self._untrained: set[int] = set()
        # The epochs of a second loader, within another epoch.
        self._inner: set[int] = set()
        # The saved cursors that have not been opened again, and the numbers that the next epochs get.
        self._saved_cursors: dict[int, tuple[int, Any]] = {}
        self._next_epochs: list[int] = []

    @property
    def loop(self) -> Loop | None:
        """The loop that the script is in."""
        return self._loops[-1] if self._loops and self._loops[-1].is_running else None

    @property
    def counts_steps(self) -> bool:
        """Whether the script is in a loop over `windlass.steps`."""
        return self.loop is not None and self.loop.counts_steps

    @property
    def trained_epochs(self) -> int:
        """The outermost epochs so far, except those in which the script has only inspected the data."""
        return self._epochs - len(self._untrained | self._inner)

    @property
    def is_at_last_step(self) -> bool:
        """Whether the script has taken as many steps in the last iteration of `windlass.steps` as before."""
        loop = self.loop
        if loop is None or not (loop.counts_steps and loop.is_in_last_iteration):
            return False
        return self.steps == (loop.steps_at_start or 0) + loop.steps_per_iteration

    @property
    def is_in_outer_epoch(self) -> bool:
        """Whether an epoch that begins now is within another."""
        return any(self._is_advancing(cursor, 0) for cursor in self._cursors.values())

    def _is_advancing(self, cursor: Cursor, since: int) -> bool:
        """Whether an outer epoch has moved on since these steps. An iterator that was peeked at has not."""
        has_moved = cursor.steps_at_batch >= max(since, cursor.steps_at_start + 1)
        has_just_moved = cursor.steps_at_batch >= max(self.steps - 1, 0)
        return (has_moved or has_just_moved) and not cursor.outlived_steps

    def ends_within_another(self, cursor: Cursor) -> bool:
        """Call this after an epoch's last batch. Returns whether an outer epoch continues."""
        is_carried_over = self.steps - cursor.steps_at_start <= cursor.outlived_steps
        outer = [
            other
            for other in self._cursors.values()
            if other.epoch < cursor.epoch or is_carried_over and other is not cursor
            if self._is_advancing(other, cursor.steps_at_start)
        ]
        for other in outer:
            other.steps_at_inner_end = self.steps
        (self._inner.add if outer else self._inner.discard)(cursor.epoch)
        return bool(outer)

    def trained_number(self, cursor: Cursor) -> int:
        """Numbers an epoch alike on all workers, even if only some of them have evaluated in between."""
        return cursor.epoch - sum(epoch < cursor.epoch for epoch in self._untrained)

    @property
    def is_tracked(self) -> bool:
        """Whether the script is in a loop or an epoch, so that its position is known."""
        return self.loop is not None or bool(self._cursors)

    @property
    def is_in_epoch(self) -> bool:
        """Whether the script is iterating over a training loader."""
        return bool(self._cursors)

    @property
    def is_in_bare_epoch(self) -> bool:
        """Whether the script is in the body of `windlass.epochs`, but not in a loop over its loader."""
        loop = self.loop
        return loop is not None and not loop.counts_steps and loop.is_broken and self._latest is None

    def position(self, place: Place) -> Position:
        """Returns the current position, which is at this kind of place."""
        loop, cursor = self.loop, self._latest
        return Position(
            self.training,
            self.steps,
            int(place),
            len(self._loops),
            *((-1, 0) if loop is None else (loop.iteration, loop.earlier_epochs)),
            self._epochs,
            *((-1, 0) if cursor is None else (cursor.epoch, cursor.offset)),
        )

    def next_position(self) -> Position | None:
        """Returns the position that follows the current step, or None if it is unknown."""
        loop = self.loop
        if loop is not None and loop.counts_steps:
            return self.position(Place.LOOP)._replace(
                iteration=loop.iteration + loop.is_broken, earlier_epochs=self._epochs
            )
        if self._latest is not None:
            return self.position(Place.BATCH)
        return None if loop is None else self.position(Place.LOOP)

    def next_epoch_position(self) -> Position:
        """Returns the position at which the script asks for the first batch of its next epoch."""
        return self.position(Place.BATCH)._replace(epochs=self._epochs + 1, epoch=self._epochs, offset=0)

    def capture(self) -> dict[str, Any]:
        """Returns what a `Target` needs besides the position."""
        cursors = [c for c in self._cursors.values() if c.has_trained or c is self._latest]
        return {
            "loops": [(loop.iteration, loop.is_broken) for loop in self._loops],
            "cursors": {cursor.epoch: (cursor.offset, cursor.details) for cursor in cursors},
            "untrained": self._untrained | (self._cursors.keys() - {cursor.epoch for cursor in cursors}),
            "inner": self._inner,
            "objects": [[_objects.capture(value) for value in loop.state] for loop in self._loops],
            "random": None if self.loop is None else self.loop.random,
        }

    def head_for(self, target: Target) -> None:
        """Starts skipping toward a position."""
        self.target, position, saved = target, target.position, target.saved or {}
        self._untrained = set(saved.get("untrained", ()))
        self._inner = set(saved.get("inner", ()))
        cursors = saved.get("cursors", {}) if position.place != Place.FINISH else {}
        self._saved_cursors = dict(cursors)
        if position.epoch >= 0 and position.place != Place.FINISH:
            self._saved_cursors[position.epoch] = position.offset, cursors.get(position.epoch, (0, None))[1]

    def begin_loop(self, state: list[Any], counts_steps: bool) -> Loop:
        """Returns a new loop, at the iteration that the script must continue with."""
        if self.loop is not None:
            raise refused(
                "windlass.epochs() and windlass.steps() cannot be nested",
                hint="use range() for the inner loop",
            )
        loop, number = Loop(state, counts_steps), len(self._loops)
        self._loops.append(loop)
        if self.target is None:
            return loop
        position, saved_loops = self.target.position, (self.target.saved or {}).get("loops", [])
        if number >= position.loops:
            self.give_up("the script has more loops than before")
            return loop
        self._restore_objects(number)
        if number == position.loops - 1 and position.iteration >= 0:
            loop.iteration = position.iteration
            self._jump_to(position.earlier_epochs)
        elif number < len(saved_loops):
            loop.iteration, loop.is_broken = saved_loops[number]
            if number == position.loops - 1 and position.place == Place.FINISH:
                self._jump_to(position.epochs)
        else:
            loop.is_broken = True
        return loop

    def enter_loop(self, loop: Loop) -> None:
        """Records a loop that may have begun before this training, and that a restart does not resume."""
        self._loops.append(loop)

    def _jump_to(self, epochs: int) -> None:
        self._epochs = epochs
        self._next_epochs = sorted(epoch for epoch in self._saved_cursors if epoch < epochs)

    def begin_iteration(self, loop: Loop) -> None:
        """Records that the loop is about to yield."""
        loop.earlier_epochs = self._epochs
        # At `FINISH`, the script has been changed to train for longer.
        if self.target is not None and self.target.position.place != Place.BATCH:
            self.arrive()
        elif self.target is not None and (random := (self.target.saved or {}).get("random")) is not None:
            _random.restore(random)
        if loop.steps_at_start is not None:
            loop.steps_per_iteration = self.steps - loop.steps_at_start
        loop.steps_at_start = self.steps
        loop.random = None if loop.counts_steps else _random.capture()

    def open_epoch(self) -> Cursor:
        """Returns the cursor for the next iteration over a training loader. `close_epoch` must follow."""
        has_jumped = bool(self._next_epochs) or self.loop is not None
        if self._next_epochs:
            epoch = self._next_epochs.pop(0)
        else:
            epoch, self._epochs = self._epochs, self._epochs + 1
        if self.is_in_outer_epoch:
            self._inner.add(epoch)
        cursor = self._cursors[epoch] = Cursor(epoch, steps_at_start=self.steps)
        is_target = self.target is not None and self.target.position.epoch == epoch
        if is_target and not has_jumped and self._saved_cursors.get(epoch) == (0, None):
            # The script had not yet drawn this epoch's order, so it needs its random numbers back first.
            del self._saved_cursors[epoch]
            self.arrive()
        if epoch in self._saved_cursors:
            cursor.offset, cursor.details = self._saved_cursors.pop(epoch)
            cursor.is_resumed = cursor.has_trained = True
        if self.target is None:
            return cursor
        position = self.target.position
        if epoch >= position.epochs and position.place == Place.FINISH:
            self.arrive()
        elif epoch >= position.epochs or cursor.is_resumed and epoch != position.epoch and not has_jumped:
            self.give_up("the script's loaders cannot be brought to the saved position")
        elif not cursor.is_resumed and epoch not in self._untrained:
            cursor.is_skipped = cursor.has_trained = True
        return cursor

    def reach(self, cursor: Cursor) -> None:
        """Records that the script asks for a batch of this epoch. A loader calls this before it loads one."""
        self._latest = cursor
        position = None if self.target is None else self.target.position
        if position is not None and (position.place, position.epoch) == (Place.BATCH, cursor.epoch):
            self.arrive()

    def close_epoch(self, cursor: Cursor) -> None:
        """Records that the script is done with an epoch."""
        self._cursors.pop(cursor.epoch, None)
        if self._latest is cursor:
            self._latest = None
        if not cursor.has_trained:
            self._untrained.add(cursor.epoch)
        elif cursor.epoch not in self._inner:
            for other in self._cursors.values():
                if other.epoch > cursor.epoch and not other.outlived_steps:
                    other.outlived_steps = self.steps - cursor.steps_at_start

    def reopen_epoch(self, cursor: Cursor) -> None:
        """Undoes `close_epoch` for an epoch in which the script turns out to train after all."""
        self._cursors[cursor.epoch] = self._latest = cursor
        self._untrained.discard(cursor.epoch)

    def mark_trained(self) -> None:
        """Records that the script has computed a gradient, or taken a step, on its current batches."""
        self.give_up("the script trained before it reached the saved position")
        self.follows_empty_epoch = False
        for cursor in self._cursors.values():
            cursor.has_trained = True
        if self._cursors:
            self.has_shared_epoch = all(cursor.is_shared for cursor in self._cursors.values())

    def reach_finish(self) -> None:
        """Records that the script calls `finish`."""
        if self.target is not None:
            position = self.target.position
            follows_last_epoch = position == self.next_epoch_position()._replace(steps=position.steps)
            if position.place == Place.FINISH or follows_last_epoch:
                self.arrive()
        self.give_up("the script left its training loop before it reached the saved position")

    def arrive(self) -> None:
        """Restores the saved state, and stops skipping."""
        assert self.target is not None
        target = self.target
        for number in range(len(self._loops)):
            self._restore_objects(number)
        self.target, self.steps = None, target.position.steps
        self._jump_to(max(self._epochs, target.position.epochs))
        try:
            target.on_arrival()
        except TypeError as error:
            target.on_failure(str(error))

    def give_up(self, reason: str) -> None:
        """Stops skipping, if the script still is, because it cannot reach the position."""
        if self.target is not None:
            target, self.target = self.target, None
            self._saved_cursors, self._next_epochs = {}, []
            target.on_failure(reason)

    def _restore_objects(self, number: int) -> None:
        if self.target is None or number >= len(saved := (self.target.saved or {}).get("objects", [])):
            return
        try:
            for value, captured in zip(self._loops[number].state, saved[number], strict=True):
                _objects.restore(value, captured)
        except (TypeError, ValueError) as error:
            self.give_up(f"the objects in state= cannot be restored: {error}")
