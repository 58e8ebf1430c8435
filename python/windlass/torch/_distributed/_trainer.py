"""Turns what a script does with PyTorch into steps, for the part of the run that depends on its mode."""

import abc
import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ..._replica import Named
from .. import _registry
from ._ddp import Wrapped
from ._link import Link
from ._loaders import Loaders


class Trainer(abc.ABC):
    """Receives the events of `_hooks`. A step ends when all optimizers of an iteration have stepped."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.loaders = Loaders(self._end_epoch, self._on_unclear_epoch)
        # The models that were wrapped with no backward pass in between, such as the two of a GAN.
        self.latest: list[Wrapped] = []
        self._has_run_backward = False
        # The sum of the losses since the last step.
        self._loss: float | None = None
        # The optimizers that have stepped since the last backward pass, and those that another has followed.
        self._stepped: list[weakref.ref[Optimizer]] = []
        self._followed: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._is_counted = False
        self._count_skipped_steps()

    def before_wrap(self, module: nn.Module) -> None:  # noqa: B027, optional
        """Called before DDP gives every rank the tensors of rank 0."""

    def on_wrap(self, model: Wrapped) -> None:
        """Called when the script has wrapped a module in DDP."""
        self.latest = [model] if self._has_run_backward else [*self.latest, model]
        self._has_run_backward = False

    def backward(self, run_backward: Callable[[], None], roots: Any, loss: float | None) -> None:
        """Runs a backward pass."""
        waits = self.link.waits
        waits.last_future = None
        run_backward()
        waits.end(waits.last_future)
        self._has_run_backward, self._stepped, self._is_counted = True, [], False
        self._loss = self._loss if loss is None else loss + (self._loss or 0)
        self.loaders.after_backward()
        self._after_backward()

    def after_step(self, optimizer: Optimizer) -> None:
        """Called after any optimizer has stepped."""
        parameters = _registry.parameters_of(optimizer)
        # An optimizer of plain tensors, such as adversarial inputs, is the rank's own business.
        if not any(isinstance(parameter, nn.Parameter) for parameter in parameters):
            return
        if weakref.ref(optimizer) in self._stepped:
            # The script computes its gradients without `backward()`.
            self._stepped, self._is_counted = [], False
        self._followed.update(earlier for ref in self._stepped if (earlier := ref()) is not None)
        self._stepped.append(weakref.ref(optimizer))
        self._check(optimizer)
        if not self._is_counted and optimizer not in self._followed:
            loss, self._loss, self._is_counted = self._loss, None, True
            self._step(self.loaders.take_examples(), loss)
            self.loaders.after_step()

    def _count_skipped_steps(self) -> None:
        """With local gradients, a scaler skips different steps on each rank, but all must count alike."""
        step = torch.amp.GradScaler.step

        @functools.wraps(step)
        def observed_step(
            scaler: torch.amp.GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any
        ) -> Any:
            before = len(self._stepped)
            result = step(scaler, optimizer, *args, **kwargs)
            if len(self._stepped) == before and not self._is_counted:
                self.after_step(optimizer)
            return result

        torch.amp.GradScaler.step = observed_step  # type: ignore[method-assign, assignment]

    def before_load(self, module: nn.Module) -> None:  # noqa: B027, optional
        """Called before `load_state_dict`."""

    def _after_backward(self) -> None:  # noqa: B027, optional
        """Called after each backward pass."""

    def _end_epoch(self) -> None:  # noqa: B027, optional
        """Called after an epoch's last step."""

    def _on_unclear_epoch(self, problem: str) -> None:  # noqa: B027, optional
        """Called if the end of an epoch was noticed late, or will not be noticed."""

    @abc.abstractmethod
    def _check(self, optimizer: Optimizer) -> None:
        """Raises `Refused` if the run's flags do not apply to what an optimizer trains."""

    @abc.abstractmethod
    def _step(self, examples: int, loss: float | None) -> None:
        """Called once per step."""

    @abc.abstractmethod
    def finish(self) -> Named:
        """Waits until all ranks have reached their end. On rank 0, returns the contents of the model file."""
