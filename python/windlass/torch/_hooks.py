"""Observes what a script does with PyTorch, and passes that on to the training in progress.

PyTorch has global hooks for optimizer steps. It has none for the end of a backward pass, and hooks on a
module would be saved with it, so `backward` and `load_state_dict` are wrapped.
"""

import functools
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from .._errors import warn
from ._training import Training, loss_of

# The value of `reduction="sum"` in an autograd node.
_SUM = 2


class RankObserver(Protocol):
    """What follows a script that has opened a process group, in place of a `Training`."""

    def backward(self, run_backward: Callable[[], None], roots: Any, loss: float | None) -> None: ...
    def after_step(self, optimizer: Optimizer) -> None: ...
    def before_load(self, module: nn.Module) -> None: ...


_training: Training | None = None
rank_observer: RankObserver | None = None
# Called before each backward pass and step. It lets an unmodified script join.
before_training: Callable[[], None] | None = None
_is_in_backward = False
# The optimizer whose step is running. It may call another, as Lookahead does, or its base class.
_stepping: list[Optimizer] = []


def current() -> Training | None:
    """Returns the training in progress."""
    return None if _training is None or _training.strategy.is_finished else _training


def activate(training: Training) -> None:
    """Passes all further events to this training."""
    global _training
    _training = training
    _stepping.clear()


def install() -> None:
    """Starts observing."""
    backward, load_state_dict = torch.autograd.backward, nn.Module.load_state_dict

    @functools.wraps(backward)
    def observed_backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        _on_backward(lambda: backward(tensors, *args, **kwargs), tensors)

    @functools.wraps(load_state_dict)
    def observed_load(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if rank_observer is not None:
            rank_observer.before_load(module)
        result = load_state_dict(module, *args, **kwargs)
        training = current()
        if training is not None and (names := training.replica.names_in(module, result.missing_keys)):
            training.on_load(names)
        return result

    torch.autograd.backward = torch.compiler.disable(observed_backward)  # type: ignore[no-untyped-call]
    nn.Module.load_state_dict = observed_load  # type: ignore[method-assign, assignment]
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)


def _on_backward(run_backward: Callable[[], None], tensors: Any) -> None:
    global _is_in_backward
    # Activation checkpointing runs backward passes within a backward pass.
    if _is_in_backward:
        return run_backward()
    if before_training is not None:
        before_training()
    training = current()
    if (observer := training or rank_observer) is None:
        return run_backward()
    if training is not None and training.strategy.averages and not training.strategy.progress.steps:
        _check_reduction(tensors, training)
    _is_in_backward = True
    try:
        observer.backward(run_backward, tensors, loss_of(tensors))
    finally:
        _is_in_backward = False
    if training is not None:
        training.manual_update_check.on_backward()


def _check_reduction(loss: Any, training: Training) -> None:
    is_sum = getattr(getattr(loss, "grad_fn", None), "_saved_reduction", None) == _SUM
    if is_sum and training.strategy.launcher.size > 1:
        warn(
            'the loss has reduction="sum", but gradients are averaged over the workers, so they are '
            "smaller than "
            "those of the joined batch",
            hint='use reduction="mean", or multiply the loss by windlass.world_size()',
        )


def _before_step(
    optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    if _stepping:
        _stepping.append(optimizer)
        return None
    if before_training is not None:
        before_training()
    if (training := current()) is None or not training.trains(optimizer):
        return None
    # The first argument is the optimizer itself.
    is_positional = len(args) > 1 and callable(args[1])
    closure = training.before_step(optimizer, args[1] if is_positional else kwargs.get("closure"))
    _stepping.append(optimizer)
    if closure is None:
        return None
    return ((args[0], closure, *args[2:]), kwargs) if is_positional else (args, kwargs | {"closure": closure})


def _after_step(optimizer: Optimizer, *_: Any) -> None:
    if rank_observer is not None:
        rank_observer.after_step(optimizer)
    elif _stepping:
        _stepping.pop()
        if not _stepping and (training := current()) is not None:
            training.after_step(optimizer)


def forget_failed_step() -> None:
    """Recovers from a step that raised an exception, after which PyTorch calls no hook."""
    _stepping.clear()
