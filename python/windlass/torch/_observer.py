"""Observes what a script does with PyTorch, and passes each event on to the session's driver."""

from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from .._session import Driver, session
from . import _graphs, _patches, _registry, _scaled_steps, _weight_copies
from ._exchange._events import TrainingEvents
from ._step_hooks import observe_optimizers
from ._steps import Closure


class TorchDriver(Driver):
    """A driver that receives PyTorch's events. By default, it changes nothing."""

    is_in_backward = False

    @property
    def training(self) -> TrainingEvents | None:
        """The training in progress."""
        return None

    def backward(self, run_backward: Callable[[], None], roots: Any) -> None:
        """Runs a backward pass, which starts at the tensor or tensors `roots`."""
        run_backward()

    def load_state_dict(self, load: Callable[[], Any], module: nn.Module) -> Any:
        """Runs the script's `module.load_state_dict`."""
        return load()

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        """Called before any optimizer steps. It may return another closure to step with."""

    def after_step(self, optimizer: Optimizer) -> None:
        """Called after any optimizer has stepped."""

    def capture_backward(self, run_backward: Callable[[], None]) -> None:
        """Called instead of `backward` while a CUDA graph is being captured."""
        run_backward()

    def check_captured_step(self, optimizer: Optimizer) -> None:
        """Called instead of `before_step` and `after_step` while a CUDA graph is being captured."""

    def partitioned_length(self, loader: DataLoader[Any]) -> int | None:
        """Returns the result of `len(loader)`, if that is not the loader's whole length."""

    def finish_training(self) -> None:
        """Finishes the training that a `join` has begun, if there is one."""


_INACTIVE = TorchDriver()


def driver() -> TorchDriver:
    """Returns the receiver of PyTorch's events."""
    return session.driver if isinstance(session.driver, TorchDriver) else _INACTIVE


def install() -> None:
    """Starts observing."""
    _registry.install()
    _patches.BACKWARD.install(_backward)
    _patches.LOAD_STATE_DICT.install(_load_state_dict)
    _patches.LOADER_LENGTH.install(_loader_length)
    observe_optimizers(_before_step, _after_step)


def _before_step(optimizer: Optimizer, closure: Closure | None) -> Closure | None:
    if _graphs.is_capturing():
        driver().check_captured_step(optimizer)
        _graphs.record_step(optimizer)
        return None
    closure = driver().before_step(optimizer, closure)
    _scaled_steps.begin(optimizer)
    return closure


def _after_step(optimizer: Optimizer) -> None:
    if _graphs.is_capturing():
        return
    _scaled_steps.end(optimizer)
    _weight_copies.after_step(optimizer)
    driver().after_step(optimizer)


def _backward(backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
    # Activation checkpointing runs backward passes within a backward pass.
    if (active := driver()).is_in_backward:
        return backward(tensors, *args, **kwargs)
    active.is_in_backward = True
    try:
        if _graphs.is_capturing():
            active.capture_backward(lambda: backward(tensors, *args, **kwargs))
        else:
            active.backward(lambda: backward(tensors, *args, **kwargs), tensors)
    finally:
        active.is_in_backward = False


def _load_state_dict(load: Callable[..., Any], module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    return driver().load_state_dict(lambda: load(module, *args, **kwargs), module)


def _loader_length(whole_length: Callable[..., int], loader: DataLoader[Any]) -> int:
    length = driver().partitioned_length(loader)
    return whole_length(loader) if length is None else length
