"""Gives the script's calls of `scheduler.step()` the effect that they have in one process."""

import functools
import weakref
from collections.abc import Callable
from fractions import Fraction
from typing import Any, Protocol, cast

import numpy as np
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ..._errors import note
from ..._runtime import _environment
from ..._strategies import Average, Strategy
from .. import _pace, _registry
from .._patches import Function, Patch

# The `_registry.next_number` when the script first got a worker's own number of batches. A scheduler that is
# created later may have been given that.
_length_told_at: int | None = None


class Follower(Protocol):
    """What decides about a scheduler's steps."""

    def step(self, step: Function, scheduler: LRScheduler, *args: Any, **kwargs: Any) -> Any:
        """Stands in for a scheduler's `step`."""


_followers = weakref.WeakKeyDictionary[LRScheduler, Follower]()


def follow(scheduler: LRScheduler, follower: Follower) -> None:
    """Passes a scheduler's steps to a follower."""
    _observe(cast(Any, type(scheduler)))
    _followers[scheduler] = follower


@functools.cache
def _observe(kind: Any) -> None:
    """Patches the class, because an attribute of a scheduler would be part of its `state_dict`."""

    def on_step(step: Function, scheduler: LRScheduler, *args: Any, **kwargs: Any) -> Any:
        if type(scheduler) is kind and scheduler in _followers and not _pace.is_advancing:
            return _followers[scheduler].step(step, scheduler, *args, **kwargs)
        return step(scheduler, *args, **kwargs)

    Patch(kind, "step").install(on_step)


def on_length_told() -> None:
    """Called when an unedited script gets this worker's number of batches."""
    global _length_told_at
    if _length_told_at is None:
        _length_told_at = _registry.next_number()


class SchedulerSteps:
    """The schedulers of a training without `--balance`."""

    def __init__(self, strategy: Strategy, optimizers: Callable[[], list[Optimizer]]) -> None:
        self._strategy, self._optimizers = strategy, optimizers
        # Whether the script was written for one process, and has several workers.
        self.adapts = False
        # The batches of one process for each of this worker's, while the script is in a loop of whole epochs.
        self.pace: Fraction | None = None
        # Whether the current batch takes no step, because another worker has skipped its own.
        self.is_void = False
        # Those two for the last batch of an epoch, which a prefetcher ends before the schedulers' calls.
        self._last: tuple[Fraction | None, bool] = None, False
        self.stepped_batches = 0
        # That number and the `last_epoch` at each scheduler's latest call.
        self._latest = weakref.WeakKeyDictionary[LRScheduler, tuple[int, int]]()
        self._calls = weakref.WeakKeyDictionary[LRScheduler, int]()

    def find(self) -> None:
        """Starts following the schedulers that exist by now."""
        for scheduler in self._schedulers():
            follow(scheduler, self)

    def _schedulers(self) -> list[LRScheduler]:
        return [s for optimizer in self._optimizers() for s in _registry.schedulers_of(optimizer)]

    def equalize(self) -> None:
        """Advances schedulers that lack the call for a skipped batch. All workers must call this together."""
        assert isinstance(self._strategy, Average)
        called = [s for s in self._schedulers() if not isinstance(s, ReduceLROnPlateau)]
        own = [self._calls.get(scheduler, 0) for scheduler in called]
        found = self._strategy.peers.gather(own, "comparing schedules").values()
        for scheduler, calls, *others in zip(called, own, *found, strict=False):
            for _ in range(calls, max(others)):
                self._calls[scheduler] = self._calls.get(scheduler, 0) + 1
                _pace.advance(scheduler)

    def on_batch(self) -> None:
        """Called before the script gets a batch."""
        self.is_void, self._last = False, (None, False)

    def on_epoch_end(self) -> None:
        """Called when the script has left a loader, or has reached its end."""
        self.is_void, self._last = False, (self.pace, self.is_void)

    def step(self, step: Function, scheduler: LRScheduler, *args: Any, **kwargs: Any) -> Any:
        """Stands in for a scheduler's `step`."""
        previous, start = self._latest.get(scheduler, (None, 0))
        last_pace, was_void = self._last
        if self.is_void or was_void and previous == self.stepped_batches:
            return None
        self._calls[scheduler] = self._calls.get(scheduler, 0) + 1
        self._latest[scheduler] = self.stepped_batches, getattr(scheduler, "last_epoch", 0)
        if self.adapts and isinstance(scheduler, ReduceLROnPlateau) and not self._strategy.is_finished:
            metric, *args = args or [kwargs.pop("metrics")]  # type: ignore[assignment]
            return step(scheduler, self._common(float(metric)), *args, **kwargs)
        is_known, is_per_step = scheduler in _pace.paces, previous == self.stepped_batches - 1
        pace = self.pace or (last_pace if is_known and is_per_step else None)
        if (
            args
            or kwargs
            or pace is None
            or not (is_known or is_per_step)
            or not counts_one_process(scheduler)
        ):
            return step(scheduler, *args, **kwargs)
        _pace.paces[scheduler] = pace
        if is_known:
            return _pace.advance(scheduler)
        note(
            f"the script's {type(scheduler).__name__} also advances for the batches of the other workers, so "
            "that its schedule ends as in one process"
        )
        return _pace.advance(scheduler, start, steps=2)

    def _common(self, metric: float) -> float:
        """Returns the mean over the workers, whose metrics may cover only their own batches."""
        if isinstance(self._strategy, Average):
            self._strategy.catch_up()
        return float(self._strategy.mean(np.asarray(metric), 1, "plateau"))


def counts_one_process(scheduler: LRScheduler) -> bool:
    """Whether the script knew nothing about the workers when it first created such a scheduler."""
    is_told = _length_told_at is not None and _length_told_at < _registry.first_number_of(scheduler)
    return not (is_told or _environment.knows_size) and hasattr(scheduler, "last_epoch")
