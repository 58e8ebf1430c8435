"""Keeps track of the optimizers, schedulers, gradient scalers and loaders that a script creates."""

import gc
import weakref
from typing import Any, TypeVar

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

T = TypeVar("T")

_KINDS: tuple[type, ...] = (torch.optim.Optimizer, LRScheduler, torch.amp.GradScaler, DataLoader)
# The live objects, in the order of their creation.
_objects = {kind: weakref.WeakValueDictionary[int, Any]() for kind in _KINDS}
_created = 0


def install() -> None:
    """Starts recording. `__new__` is the only method that all subclasses and all copies go through."""
    for found in scan(_KINDS):
        _record(found)

    def create(cls: type, *_: Any, **__: Any) -> Any:
        return _record(object.__new__(cls))

    for kind in _KINDS:
        kind.__new__ = staticmethod(create)  # type: ignore[assignment, method-assign]


def _record(value: T) -> T:
    global _created
    kind = next(kind for kind in _KINDS if isinstance(value, kind))
    _objects[kind][_created], _created = value, _created + 1
    return value


def live(kind: type[T]) -> list[T]:
    """Returns the objects of one kind, oldest first."""
    return list(_objects[kind].values())


def optimizers() -> list[torch.optim.Optimizer]:
    """Returns the optimizers whose construction has succeeded."""
    return [optimizer for optimizer in live(torch.optim.Optimizer) if "param_groups" in vars(optimizer)]


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Returns the tensors that an optimizer updates."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def schedulers_of(optimizer: torch.optim.Optimizer) -> list[LRScheduler]:
    """Returns the schedulers of an optimizer, except those that are part of another."""
    found = [
        scheduler for scheduler in live(LRScheduler) if getattr(scheduler, "optimizer", None) is optimizer
    ]
    parts = {id(part) for scheduler in found for part in getattr(scheduler, "_schedulers", ())}
    return [scheduler for scheduler in found if id(scheduler) not in parts]


def scan(kinds: type | tuple[type, ...]) -> list[Any]:
    """Searches the whole heap for objects of these kinds."""
    # isinstance would wake up lazy proxies.
    return [value for value in gc.get_objects() if issubclass(type(value), kinds)]
