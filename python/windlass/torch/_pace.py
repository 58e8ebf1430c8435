"""Advances a scheduler by as many steps as one process would take while this worker takes one."""

import math
import warnings
import weakref
from collections.abc import Callable
from fractions import Fraction
from typing import Any

from torch.optim import lr_scheduler

from . import _compat

# That number for each scheduler that has one.
paces = weakref.WeakKeyDictionary[Any, Fraction]()
# Whether `advance` is calling a scheduler's `step`.
is_advancing = False


def advance(scheduler: Any, start: int | None = None, steps: int = 1) -> None:
    """Takes a scheduler this many of a worker's steps past the `last_epoch` of `start`, or past its own."""
    global is_advancing
    before, is_advancing = is_advancing, True
    try:
        # PyTorch warns when a scheduler steps before its optimizer.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            if (pace := paces.get(scheduler)) is None:
                return scheduler.step()  # type: ignore[no-any-return]
            done = math.ceil((scheduler.last_epoch if start is None else start) / pace)
            for step in range(scheduler.last_epoch, math.floor((done + steps) * pace)):
                # Accumulation rounds up the steps of each worker, so they can add up to too many.
                if _cannot_continue(scheduler, step):
                    break
                scheduler.step()
    finally:
        is_advancing = before


def ends_at(scheduler: Any, step: int) -> bool:
    """Whether a schedule reaches its final learning rate at this step."""
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        return ends_at(_compat.parts_of(scheduler)[-1], step - _compat.last_milestone(scheduler))
    if isinstance(scheduler, lr_scheduler.LambdaLR):
        return any(_is_zero_from(function, step) for function in scheduler.lr_lambdas)
    return any(getattr(scheduler, name, None) == step for name in ("total_steps", "T_max", "total_iters"))


def _is_zero_from(function: Callable[[int], float], step: int) -> bool:
    return step > 0 and abs(function(step)) < 1e-12 < function(step - 1)


def _cannot_continue(scheduler: Any, step: int) -> bool:
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        return _cannot_continue(_compat.parts_of(scheduler)[-1], step - _compat.last_milestone(scheduler))
    if isinstance(scheduler, lr_scheduler.LambdaLR):
        return step > 0 and any(function(step + 1) < 0 for function in scheduler.lr_lambdas)
    return isinstance(scheduler, lr_scheduler.OneCycleLR) and step >= scheduler.total_steps
