"""Derives a script's steps, with their examples and losses, from its backward passes and optimizer calls."""

import itertools
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from .._runtime._fingerprint import fields_of
from .._state._devices import is_dtensor
from .._state._replica import Loss
from . import _compat, _registry

Closure = Callable[[], Any]

_NESTING = (torch.Tensor, np.ndarray, Mapping, list, tuple)
_DEPTH_MAX, _COLUMNS_MAX = 8, 8


class StepTracker:
    """A step counter. Optimizers that share a backward pass count once, unless `counts_each_optimizer`."""

    def __init__(self, counts_each_optimizer: bool) -> None:
        self._counts_each_optimizer = counts_each_optimizer
        # The examples that have not been reported, or None if the script has not used a loader.
        self.examples: int | None = None
        # The loss of the latest step, summed over its backward passes, and that of the step in progress.
        self.loss: Loss | None = None
        self._partial_loss: Loss | None = None
        self._has_accumulated = False
        # The GPU of the first loss. Losses must be on one device to be added.
        self._loss_device: torch.device | None = None
        # One parameter and the version of its gradient, which reveal a `zero_grad()` without a step.
        self._probe: tuple[torch.Tensor, int] | None = None
        # The optimizers that have stepped since the last backward pass, and those that another has followed.
        self.stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._followed: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # Whether a step has been completed since the last backward pass.
        self.is_counted = False

    def on_batch(self, examples: int) -> None:
        """Adds examples to the step in progress."""
        self.examples = (self.examples or 0) + examples

    def peek_examples(self) -> int:
        """Returns the examples that have not been reported. Without a loader, each step counts as one."""
        return 1 if self.examples is None else self.examples

    def take_examples(self) -> int:
        """Like `peek_examples`, but marks them as reported."""
        examples, self.examples = self.peek_examples(), None if self.examples is None else 0
        return examples

    def take_loaded(self) -> int:
        """Like `take_examples`, but returns 0 without a loader."""
        return self.take_examples() if self.examples else 0

    def before_backward(self) -> None:
        """Starts a new sum of losses if the gradients were discarded, for example by a line search."""
        if self._probe is not None and _is_cleared(*self._probe):
            self.loss, self._partial_loss, self._probe = self._partial_loss, None, None

    def on_backward(self, loss: Loss | None) -> None:
        """Called after a backward pass."""
        self.stepped.clear()
        self.is_counted = False
        if isinstance(loss, torch.Tensor):
            self._loss_device = self._loss_device or loss.device
            loss = loss.to(self._loss_device)
        if loss is not None:
            self._has_accumulated |= self._partial_loss is not None
            self._partial_loss = loss if self._partial_loss is None else self._partial_loss + loss
        parameters = (p for o in reversed(_registry.optimizers()) for p in _registry.parameters_of(o))
        self._probe = next(((p, _compat.version_of(p.grad)) for p in parameters if p.grad is not None), None)

    def loss_before_step(self, loss: Loss | None = None) -> Loss | None:
        """Returns what to report during a backward pass with this loss, when more passes may follow.

        That is the previous step's loss, unless the script is known to make one backward pass per step.
        """
        is_whole = self.loss is not None and self._partial_loss is None and not self._has_accumulated
        return loss if is_whole else self.loss

    def on_optimizer_step(self, optimizer: Optimizer, may_be_followed: bool = False) -> bool:
        """Called when an optimizer steps. Returns whether that completes a step."""
        if optimizer in self.stepped:
            # The script computes its gradients without `backward()`.
            self.on_backward(None)
        self._followed |= self.stepped
        self.stepped.add(optimizer)
        is_followed = may_be_followed or optimizer in self._followed
        if not self._counts_each_optimizer and (self.is_counted or is_followed):
            return False
        self.complete()
        return True

    def complete(self) -> None:
        """Ends the step in progress."""
        if not self.is_counted:
            self.loss, self._partial_loss, self._probe, self.is_counted = self._partial_loss, None, None, True


def _is_cleared(parameter: torch.Tensor, version: int) -> bool:
    if (gradient := parameter.grad) is None:
        return True
    # Reading a distributed tensor would be a collective call.
    return _compat.version_of(gradient) != version and type(gradient) is torch.Tensor and not gradient.any()


def loss_of(tensors: Any) -> Loss | None:
    """Returns the value that `backward()` was called on, if that is a single number, without loss scaling.

    A loss on a GPU stays there, because reading it would make the host wait.
    """
    # Reading a distributed tensor would be a collective call.
    is_local = isinstance(tensors, torch.Tensor) and not is_dtensor(tensors)
    if not is_local or tensors.numel() != 1 or tensors.is_complex():
        return None
    scalers = [scaler for scaler in _registry.live(torch.amp.GradScaler) if scaler.is_enabled()]
    if tensors.is_cpu:
        return float(tensors.detach()) / (scalers[-1].get_scale() if scalers else 1)
    loss = tensors.detach().reshape(()).float()
    return loss / (scalers[-1].scale(torch.ones_like(loss)) if scalers else 1)


def examples_in(batch: Any, batch_size: int | None = None) -> int:
    """Returns the length of a batch's first tensor or list, and at most its loader's `batch_size`.

    A batch of sequences or graphs may have several rows per example.
    """
    shapes = list(itertools.islice(_shapes(batch, _DEPTH_MAX), _COLUMNS_MAX if batch_size else 1))
    rows, *others = shapes[0] if shapes else (1,)
    # Labels show that the first dimension is time.
    if others and (others[0],) in shapes and (rows,) not in shapes and others[0] <= (batch_size or 0):
        return others[0]
    return min(rows, batch_size or rows)


def _shapes(value: Any, depth: int) -> Iterator[tuple[int, ...]]:
    """Yields the shapes of a batch's tensors, and of its lists of strings, numbers or objects of one type."""
    if isinstance(value, torch.Tensor) and value.is_nested:
        yield (len(value.unbind()),)
    elif isinstance(value, (torch.Tensor, np.ndarray)):
        if value.ndim:
            yield tuple(value.shape)
    elif isinstance(value, list) and len(set(map(type, value))) == 1 and not isinstance(value[0], _NESTING):
        yield (len(value),)
    elif depth and not isinstance(value, (str, bytes, int, float)):
        for field in fields_of(value):
            yield from _shapes(field, depth - 1)
