"""Keeps track of the optimizers, schedulers, gradient scalers and loaders that a script creates."""

import gc
import itertools
import weakref
from collections.abc import Callable
from typing import Any, TypeVar

import torch
from torch.optim.lr_scheduler import LRScheduler

from .._runtime._sources import user_frames
from . import _compat, _patches

T = TypeVar("T")

_KINDS = tuple(patch.owner for patch in _patches.CREATION)
# The live objects, in the order of their creation.
_objects = {kind: weakref.WeakValueDictionary[int, Any]() for kind in _KINDS}
_numbers = itertools.count()
_numbers_by_lines: dict[tuple[tuple[str, int], ...], int] = {}
_first_numbers = weakref.WeakKeyDictionary[LRScheduler, int]()
# Called when the script begins to create an optimizer.
on_optimizer: Callable[[], None] | None = None


def install() -> None:
    """Records the objects that exist and all that are created from now on."""

    def create(allocate: Callable[[type], Any], cls: type, /, *_: Any, **__: Any) -> Any:
        return _record(allocate(cls))

    for found in scan(_KINDS):
        _record(found)
    for patch in _patches.CREATION:
        patch.install(create)


def _record(value: T) -> T:
    number = next(_numbers)
    _objects[next(kind for kind in _KINDS if isinstance(value, kind))][number] = value
    if isinstance(value, torch.optim.Optimizer) and on_optimizer is not None:
        on_optimizer()
    if isinstance(value, LRScheduler):
        lines = tuple((frame.f_code.co_filename, frame.f_lineno) for frame in user_frames())
        _first_numbers[value] = _numbers_by_lines.setdefault(lines, number)
    return value


def next_number() -> int:
    """Returns a number between those of the objects so far and those of later ones."""
    return next(_numbers)


def first_number_of(scheduler: LRScheduler) -> int:
    """Returns the number of the first scheduler that the same lines of the script have created."""
    return _first_numbers[scheduler]


def live(kind: type[T]) -> list[T]:
    """Returns the objects of one kind, oldest first."""
    return list(_objects[kind].values())


def existing(kind: type[T]) -> list[T]:
    """Like `live`, also before `install`, when it takes a search of the heap."""
    return live(kind) if _patches.CREATION[0].is_installed else scan(kind)


def optimizers() -> list[torch.optim.Optimizer]:
    """Returns the optimizers whose construction has succeeded."""
    return [optimizer for optimizer in live(torch.optim.Optimizer) if "param_groups" in vars(optimizer)]


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Returns the tensors that an optimizer updates."""
    return list(itertools.chain.from_iterable(group["params"] for group in optimizer.param_groups))


def schedulers_of(optimizer: torch.optim.Optimizer) -> list[LRScheduler]:
    """Returns the schedulers of an optimizer, except those that are part of another."""
    found = [s for s in live(LRScheduler) if _stands_for(getattr(s, "optimizer", None), optimizer)]
    parts = {id(part) for scheduler in found for part in _compat.parts_of(scheduler)}
    return [scheduler for scheduler in found if id(scheduler) not in parts]


def _stands_for(value: Any, optimizer: torch.optim.Optimizer) -> bool:
    """Whether this is the optimizer, or a wrapper such as Opacus's that forwards to its parameter groups."""
    forwards = isinstance(getattr(type(value), "param_groups", None), property)
    return value is optimizer or forwards and value.param_groups is optimizer.param_groups


def scan(kinds: type | tuple[type, ...]) -> list[Any]:
    """Searches the whole heap for objects of these kinds."""
    # isinstance would wake up lazy proxies.
    return [value for value in gc.get_objects() if issubclass(type(value), kinds)]


def momentum_of(optimizer: torch.optim.Optimizer) -> float | None:
    """Returns the largest momentum or beta1 in an optimizer's groups, or None if a group has neither."""
    found = [(group.get("betas") or [group.get("momentum")])[0] for group in optimizer.param_groups]
    return max(found, default=None) if all(isinstance(value, (int, float)) for value in found) else None
