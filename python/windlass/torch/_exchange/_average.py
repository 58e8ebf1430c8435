"""Averages a PyTorch model's gradients over all workers by the time that `backward()` returns."""

import functools
import operator
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from ..._batches import Batch
from ..._errors import diagnostic, warn
from ..._state._replica import Loss
from ..._strategies import Average
from .. import _compat, _registry
from .._buckets import own_gradient
from .._model._replica import TorchReplica
from .._steps import Closure
from .._transfer import Producers
from ._early import EarlySending
from ._flat import GradientLayout, GradientStates
from ._in_place import Exchange
from ._lockstep import Intent, Lockstep
from ._loss import LossCheck, is_check_due
from ._routes import Route, route_for
from ._shown_loss import shown_loss
from ._training import Training

# This many steps show whether a script accumulates gradients.
_TELLING_STEPS = 3
# Unlike a function in Python, this costs next to nothing for each tensor.
_exists = functools.partial(operator.is_not, None)


class AverageTraining(Training):
    """A training in which the workers average their gradients.

    A gradient that has been averaged is equal on all workers, so averaging it again changes nothing.
    Accumulation therefore needs no bookkeeping: each exchange averages whatever the gradients hold.
    """

    strategy: Average

    def __init__(self, strategy: Average, replica: TorchReplica) -> None:
        super().__init__(strategy, replica)
        self._structure = list(map(id, replica.parameters().values()))
        self._layout = GradientLayout(replica.parameters())
        self._route: Route | None = None
        self._loss_check = LossCheck()
        self.lockstep = Lockstep(strategy, self._join_exchange, self.scheduler_steps.equalize)
        strategy.catch_up = self._catch_up
        # Activation checkpointing looks up rows during the backward pass, for which the client must be free.
        self._early = EarlySending(strategy.launcher.overlaps and not replica.tables)
        # The loaders that the latest batches came from, and whether a gradient has been computed on those.
        self._advanced: set[object] = set()
        self._has_used_batches = False
        # Whether the workers' batches have ever differed in size, and the backward passes since an epoch.
        self._has_uneven_batch, self._passes_without_batch = False, 0
        # Whether `no_sync` has left gradients that are not averaged yet, and whether it ever has.
        self._has_local_gradients = self.has_deferred_exchanges = False
        self._trained_batches = 0
        # The gradient tensors of the last exchange, and the optimizers that have stepped since.
        self._averaged: list[weakref.ref[torch.Tensor]] = []
        self._stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet(replica.state.optimizers())

    def check_structure(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Treats new layers like loaded weights, because each worker has initialized its own."""
        if (structure := list(map(id, parameters.values()))) != self._structure:
            self._structure = structure
            self.strategy.weights_loaded()

    def _current_layout(self) -> GradientLayout:
        if not self._layout.fits(parameters := self.replica.parameters()):
            self._layout = GradientLayout(parameters)
        return self._layout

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
            self._trained_batches += not self.scheduler_steps.is_void
            self._advanced, self._has_used_batches = set(), False
        self._advanced.add(loader)
        self._has_uneven_batch |= not batch.is_even
        super().on_batch(loader, batch)

    @property
    def accumulates(self) -> bool:
        """Whether the script usually computes gradients on several batches before it steps."""
        trained = self._trained_batches + self._has_used_batches
        return trained > 0 and 3 * self.scheduler_steps.stepped_batches <= 2 * trained

    def sit_out(self) -> bool:
        self.lockstep.before_exchange()
        self._join_exchange()
        if all(pace.has_skipped for pace in self.strategy.paces):
            self.scheduler_steps.is_void = False
            return False
        return True

    def _join_exchange(self) -> None:
        self.strategy.pace = self.strategy.pace._replace(has_skipped=True)
        self._finish(
            self._open_exchange(self._current_layout(), self._weight(), self.steps.loss_before_step())
        )
        self.strategy.pace = self.strategy.pace._replace(has_skipped=False)
        if not (self.accumulates or all(pace.has_skipped for pace in self.strategy.paces)):
            # The script has also skipped any `zero_grad` that follows its step.
            self._drop_gradients()

    def _drop_gradients(self) -> None:
        for parameter in self.replica.parameters().values():
            parameter.grad = None

    def await_others(self, intent: Intent) -> bool:
        """Like `Lockstep.wait`. No worker steps on the gradients that the others compute in the meantime."""
        if any(prefetch.is_concurrent for prefetch in self.prefetches):
            return False
        exchanges = self.strategy.exchanges
        has_ended = self.lockstep.wait(intent)
        if has_ended and self.strategy.exchanges > exchanges:
            self._drop_gradients()
        return has_ended

    def _catch_up(self) -> None:
        if not self.lockstep.is_required:
            for prefetch in self.prefetches:
                prefetch.catch_up()
        elif self.await_others(Intent.PAUSE):
            for prefetch in self.prefetches:
                prefetch.pass_rest()

    def end_prefetches(self) -> None:
        self._catch_up()
        super().end_prefetches()

    def backward(self, run_backward: Callable[[], None], roots: Any, loss: Loss | None) -> None:
        if self.scheduler_steps.is_void:
            # The worker that has skipped this batch sits out only its first exchange.
            return run_backward()
        if is_check_due(self.strategy.progress.steps) and self.strategy.launcher.size > 1:
            self._check_loss(roots)
        self._check_batches_are_known()
        self.strategy.prepare()
        self.steps.before_backward()
        reported = self.steps.loss_before_step(loss)
        if isinstance(reported, torch.Tensor):
            Producers(reported).mark_ready()
        layout = self._current_layout()
        before = GradientStates.of(layout.parameters)
        is_local = self.is_accumulating and all(batch.is_even for batch in self._current_batches())
        if is_local:
            exchange = None
            run_backward()
        else:
            exchange = self._early.run(
                run_backward, roots, layout, before, lambda: self._begin(layout, self._weight(), reported)
            )
            self.strategy.has_overlapped |= exchange is not None
        if exchange is None and not any(before.changes(GradientStates.of(layout.parameters))):
            return
        self._has_used_batches = True
        if is_local:
            self.strategy.before_step()
            self._has_local_gradients = self.has_deferred_exchanges = True
        else:
            shown = shown_loss(roots) if self.scheduler_steps.adapts else None
            self._finish(exchange or self._begin(layout, self._weight(), reported), shown)
        self.steps.on_backward(loss)

    @diagnostic()
    def _check_loss(self, loss: Any) -> None:
        progress, batches = self.strategy.progress, self._current_batches()
        is_even = batches and all(batch.is_even for batch in batches)
        key = f"{progress.training}:{progress.steps}:{batches[0].offset}" if is_even else None
        self._loss_check.run(loss, max(self._weight(), 1), key)

    def _check_batches_are_known(self) -> None:
        self._unused.clear()
        self._passes_without_batch = 0 if self.batches else self._passes_without_batch + 1
        # A script that has only skipped a batch takes no gradient after its loader's end.
        if self._has_uneven_batch and self._passes_without_batch > (not self._has_read_ahead):
            warn(
                "prefetching",
                "the script prefetches or reuses batches, so the workers' last batches of an epoch, which "
                "differ in size, get the wrong weights",
                hint="train on each batch before you load the next, or pass drop_last=True to the DataLoader",
            )

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        self.strategy.before_step()
        if closure is not None:
            return lambda: self._run_closure(closure)
        if not self.scheduler_steps.is_void:
            self._average_remaining(optimizer)
        self.scheduler_steps.is_void = not self.lockstep.agree_on_step(self.scheduler_steps.is_void)
        if self.scheduler_steps.is_void:
            # Optimizers skip a parameter without a gradient.
            for parameter in _registry.parameters_of(optimizer):
                parameter.grad = None
        return None

    def _average_remaining(self, optimizer: Optimizer) -> None:
        """Averages gradients that `no_sync` has left, or that the script has set by hand."""
        gradients: list[Any] = list(filter(_exists, map(own_gradient, _registry.parameters_of(optimizer))))
        averaged = set(map(id, map(operator.call, self._averaged)))
        is_set_by_hand = optimizer in self._stepped or not averaged.issuperset(map(id, gradients))
        is_edited = gradients and all(id(g) not in averaged and _compat.version_of(g) for g in gradients)
        if is_edited and not self._has_local_gradients and self.strategy.launcher.size > 1:
            warn(
                "local-clipping",
                "the script sets its gradients by hand and then edits them before they are averaged, so any "
                "clipping applies to each worker's own gradient",
                hint="compute them with backward(), which averages them first",
            )
        if self._has_local_gradients or is_set_by_hand:
            self._exchange(1 if self._has_local_gradients else self._weight())

    def _run_closure(self, closure: Closure) -> Any:
        """Returns the mean loss, on which a line search takes the same decisions on all workers."""
        loss = closure()
        if loss is None:
            return None
        value = np.asarray(float(loss.detach() if isinstance(loss, torch.Tensor) else loss))
        mean = float(self.strategy.mean(value, self._weight(), "closure"))
        return torch.full_like(loss.detach(), mean) if isinstance(loss, torch.Tensor) else mean

    def after_step(self, optimizer: Optimizer) -> None:
        if self.scheduler_steps.is_void:
            return
        self.steps.on_optimizer_step(optimizer)
        self._stepped.add(optimizer)
        self._count_step(optimizer)
        self.strategy.after_step(0)

    def _begin(self, layout: GradientLayout, weight: int, loss: Loss | None) -> Exchange:
        self.lockstep.before_exchange()
        return self._open_exchange(layout, weight, loss)

    def _open_exchange(self, layout: GradientLayout, weight: int, loss: Loss | None) -> Exchange:
        self.check_structure(layout.named)
        may_accumulate = self.scheduler_steps.stepped_batches < _TELLING_STEPS or self.accumulates
        is_blind = may_accumulate and not all(prefetch.is_done for prefetch in self.prefetches)
        self.strategy.pace = self.strategy.pace._replace(needs_lockstep=is_blind or self.lockstep.is_lost)
        if self._route is None or self._route.layout is not layout:
            self._route = route_for(layout, self.strategy)
        return Exchange(self.strategy, self._route, weight, self.steps.take_examples(), loss)

    def _exchange(self, weight: int) -> None:
        self._finish(self._begin(self._current_layout(), weight, self.steps.loss_before_step()))

    def _finish(self, exchange: Exchange, loss: torch.Tensor | None = None) -> None:
        optimizers = [o for o in _registry.optimizers() if o in self._stepped]
        tables = {module for module in self.replica.proxy_owners if module.proxy.requires_grad}
        for module in tables:
            module.gradients.follow(module.proxy)
        fraction = exchange.finish(optimizers, loss)
        self.scheduler_steps.is_void = any(pace.has_skipped for pace in self.strategy.paces)
        self.lockstep.is_required = any(pace.needs_lockstep for pace in self.strategy.paces)
        for module in tables:
            module.gradients.after_averaging(module.proxy, fraction)
        self.strategy.average_statistics(exchange.weight)
        gradients: Iterable[Any] = filter(_exists, map(own_gradient, exchange.layout.parameters))
        self._averaged = list(map(weakref.ref, gradients))
        self._has_local_gradients = False
        self._stepped.clear()

    def finish(self) -> None:
        self._early.stop()
        super().finish()
        self._route = None
