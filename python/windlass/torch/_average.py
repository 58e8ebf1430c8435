"""Averages a PyTorch model's gradients over all workers by the time that `backward()` returns."""

import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from .._batches import Batch
from .._strategies import Average
from . import _registry
from ._overlap import gradient_of
from ._replica import TorchReplica
from ._training import Closure, Training

# What a worker has for a parameter.
_NONE, _DENSE, _SPARSE = range(3)


class AverageTraining(Training):
    """A gradient that has been averaged is equal on all workers, so averaging it again changes nothing.

    Accumulation therefore needs no bookkeeping: each exchange averages whatever the gradients hold.
    """

    strategy: Average

    def __init__(self, strategy: Average, replica: TorchReplica) -> None:
        super().__init__(strategy, replica)
        self._structure = self._current_structure()
        # The loaders that the latest batches came from, and whether a gradient has been computed on those.
        self._advanced: set[object] = set()
        self._has_used_batches = False
        # Whether `no_sync` has left gradients that are not averaged yet.
        self._has_local_gradients = False
        # The gradient tensors of the last exchange, and the optimizers that have stepped since.
        self._averaged: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
        self._stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet(replica.state.optimizers())

    def _current_structure(self) -> list[int]:
        return [id(parameter) for parameter in self.replica.parameters().values()]

    def check_structure(self) -> None:
        """Treats new layers like loaded weights, because each worker has initialized its own."""
        if (structure := self._current_structure()) != self._structure:
            self._structure = structure
            self.strategy.weights_loaded()

    def _weight(self) -> int:
        return min((batch.examples for batch in self._current_batches()), default=1)

    def _current_batches(self) -> list[Batch]:
        """Returns the batches of this step, without those of iterators that the script has only peeked at."""
        return [batch for loader, batch in self.batches.items() if loader in self._advanced]

    def on_batch(self, loader: object, batch: Batch) -> None:
        if self._has_local_gradients and not batch.is_even:
            # So far, all batches had equal weights, which this one will not.
            self._exchange(weight=1)
        if self._has_used_batches:
            self._advanced, self._has_used_batches = set(), False
        self._advanced.add(loader)
        super().on_batch(loader, batch)

    def backward(self, run_backward: Callable[[], None], loss: float | None) -> None:
        self.strategy.prepare()
        parameters = self.replica.parameters().values()
        before = [(p.grad, None if p.grad is None else p.grad._version) for p in parameters]
        run_backward()
        pairs = zip(parameters, before, strict=True)
        if all(p.grad is old and (old is None or old._version == version) for p, (old, version) in pairs):
            return
        self._loss, self._has_used_batches = loss, True
        if self.is_accumulating and all(batch.is_even for batch in self._current_batches()):
            self.strategy.before_step()
            self._has_local_gradients = True
        else:
            self._exchange(self._weight())

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        self.strategy.before_step()
        if closure is not None:
            return lambda: self._run_closure(closure)
        gradients = [p.grad for p in _registry.parameters_of(optimizer) if p.grad is not None]
        is_set_by_hand = optimizer in self._stepped or any(id(g) not in self._averaged for g in gradients)
        if self._has_local_gradients or is_set_by_hand:
            self._exchange(1 if self._has_local_gradients else self._weight())
        return None

    def _run_closure(self, closure: Closure) -> Any:
        """Returns the mean loss, on which a line search takes the same decisions on all workers."""
        loss = closure()
        if loss is None:
            return None
        value = np.asarray(float(loss.detach() if isinstance(loss, torch.Tensor) else loss))
        mean = float(self.strategy.mean(value, self._weight(), "closure"))
        return torch.full_like(loss.detach(), mean) if isinstance(loss, torch.Tensor) else mean

    def after_step(self, optimizer: Optimizer) -> None:
        self._stepped.add(optimizer)
        self._count_step(optimizer)
        self.strategy.after_step(0)

    @torch.no_grad()
    def _exchange(self, weight: int) -> None:
        self.check_structure()
        parameters = [p for p in self.replica.parameters().values() if p.requires_grad]
        pieces = [gradient_of(parameter).numpy() for parameter in parameters]
        own = bytes(_NONE if p.grad is None else _SPARSE if p.grad.is_sparse else _DENSE for p in parameters)
        optimizers = [o for o in self.replica.state.optimizers() if o in self._stepped]
        lrs = [
            float(group["lr"]) for o in optimizers for group in o.param_groups if group.get("lr") is not None
        ]
        mean, notes = self.strategy.average_gradients(
            pieces, weight, self.take_examples(), self._loss, repr(lrs).encode(), own
        )
        parts = torch.split(torch.from_numpy(mean), [len(piece) for piece in pieces])
        for index, (parameter, part) in enumerate(zip(parameters, parts, strict=True)):
            _set_gradient(parameter, part, max((note[index] for note in notes), default=_NONE))
        self.strategy.average_statistics(weight)
        self._averaged = weakref.WeakValueDictionary(
            {id(p.grad): p.grad for p in parameters if p.grad is not None}
        )
        self._has_local_gradients = False
        self._stepped.clear()


def _set_gradient(parameter: torch.Tensor, flat: torch.Tensor, kind: int) -> None:
    if kind == _NONE:
        # Optimizers skip a parameter that no worker has used.
        parameter.grad = None
        return
    mean = torch.view_as_complex(flat.clone().view(-1, 2)) if parameter.is_complex() else flat
    mean = mean.view(parameter.shape)
    if kind == _SPARSE:
        parameter.grad = mean.to(parameter).to_sparse(1)
    elif parameter.grad is None or not parameter.grad.is_contiguous() and 0 in parameter.grad.stride():
        parameter.grad = torch.empty_like(parameter).copy_(mean)
    else:
        parameter.grad.data.copy_(mean)
