"""Gives each optimizer the hooks through which Windlass sees its steps."""

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from . import _compat, _patches, _registry
from ._steps import Closure
from ._uncompiled import uncompiled

_observers: list[
    tuple[Callable[[Optimizer, Closure | None], Closure | None], Callable[[Optimizer], None]]
] = []


def observe_optimizers(
    before: Callable[[Optimizer, Closure | None], Closure | None], after: Callable[[Optimizer], None]
) -> None:
    """Calls these around every optimizer's step. `before` may return another closure to step with."""
    _observers.append((before, after))
    if not _patches.OPTIMIZER_READY.is_installed:
        _patches.OPTIMIZER_READY.install(_on_ready)
        for optimizer in _registry.existing(Optimizer):
            _hook(optimizer)


def _on_ready(prepare: Callable[[Optimizer], None], optimizer: Optimizer) -> None:
    prepare(optimizer)
    _hook(optimizer)


def _hook(optimizer: Optimizer) -> None:
    if (hooks := _compat.step_hooks_of(optimizer)) is not None and _before_step not in hooks:
        optimizer.register_step_pre_hook(_before_step)
        optimizer.register_step_post_hook(_after_step)


@uncompiled
def _before_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    # What the script's own hooks do to the parameters belongs to the step.
    _compat.run_last(optimizer, _after_step)
    for before, _ in _observers:
        # The first argument is the optimizer itself.
        is_positional = len(args) > 1 and callable(args[1])
        if (new := before(optimizer, args[1] if is_positional else kwargs.get("closure"))) is not None:
            args, kwargs = (
                ((args[0], new, *args[2:]), kwargs) if is_positional else (args, kwargs | {"closure": new})
            )
    return args, kwargs


@uncompiled
def _after_step(optimizer: Optimizer, *_: Any) -> None:
    for _before, after in _observers:
        after(optimizer)
