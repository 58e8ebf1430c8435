"""Defines what a driver reports to the training in progress."""

import abc
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from ..._state._replica import Loss
from .._model._replica import TorchReplica
from .._steps import Closure


class TrainingEvents(abc.ABC):
    """One training of a PyTorch model, as its script's process sees it."""

    replica: TorchReplica
    # Whether gradients are averaged over the workers.
    averages: bool
    # Whether the script is inside `no_sync`.
    is_accumulating = False
    # The depth of the step in progress. An optimizer may call another, as Lookahead does.
    nested_steps = 0

    @property
    @abc.abstractmethod
    def step_count(self) -> int:
        """A number that is 0 at first, and grows with every step."""

    @property
    @abc.abstractmethod
    def is_finished(self) -> bool:
        """Whether the training has ended."""

    @abc.abstractmethod
    def on_load(self, names: list[str]) -> None:
        """Called when the script has loaded these tensors of the model."""

    @abc.abstractmethod
    def backward(self, run_backward: Callable[[], None], roots: Any, loss: Loss | None) -> None:
        """Runs a backward pass, which starts at the tensor or tensors `roots`."""

    @abc.abstractmethod
    def trains(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer updates the model. Raises `Refused` if it updates another model."""

    @abc.abstractmethod
    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        """Called before an optimizer of the model steps. Returns the closure to step with."""

    @abc.abstractmethod
    def after_step(self, optimizer: Optimizer) -> None:
        """Called after an optimizer of the model has stepped."""

    @abc.abstractmethod
    def finish(self) -> None:
        """Waits for all workers, and loads the final tensors."""
