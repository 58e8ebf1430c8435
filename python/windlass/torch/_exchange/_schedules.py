"""Detects a learning rate schedule whose length was computed from a loader before it was partitioned."""

import weakref
from typing import Any

from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ..._errors import refused, warn
from .. import _registry
from .._model._state import TrainingState

# The attributes in which PyTorch's schedulers keep a number of steps.
_LENGTHS = ("total_steps", "T_max", "T_0", "total_iters", "step_size")
_HINT = "create the scheduler after windlass.torch.join(), from the length of the loader that join() returns"

# The lengths that the script has asked its loaders for.
_measured: weakref.WeakKeyDictionary[DataLoader[Any], int] = weakref.WeakKeyDictionary()


def record_length(loader: DataLoader[Any], length: int) -> None:
    """Called when the script has been given the whole length of a loader."""
    _measured[loader] = length


class ScheduleCheck:
    """The schedulers that exist when a loader is partitioned, and the length that the script has seen."""

    def __init__(self, schedulers: list[Any], length: int) -> None:
        self._schedulers, self._length = schedulers, length

    @classmethod
    def for_loader(cls, loader: Any, optimizers: list[Optimizer]) -> "ScheduleCheck | None":
        """Returns None if the script has not asked for the loader's length."""
        if not isinstance(loader, DataLoader) or _measured.get(loader, 0) < 2:
            return None
        return cls([s for o in optimizers for s in _registry.schedulers_of(o)], _measured[loader])

    def run(self, state: TrainingState, is_strict: bool) -> None:
        """Call this after a few steps, when it is known which schedulers step after every batch."""
        for scheduler in filter(state.steps_with_optimizer, self._schedulers):
            problem = (
                f"{type(scheduler).__name__} steps after every batch, and was created when len(loader) still "
                f"counted the {self._length} batches of all workers; a schedule of that length ends too late"
            )
            lengths = [getattr(scheduler, name, None) for name in _LENGTHS]
            if is_strict and any(isinstance(steps, int) and steps % self._length == 0 for steps in lengths):
                raise refused(problem, hint=_HINT)
            warn(problem, hint=_HINT)
