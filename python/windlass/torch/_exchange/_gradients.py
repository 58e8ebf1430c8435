"""Replaces the step of a PyTorch optimizer with a push to the servers' optimizer."""

import contextlib
import itertools
from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from ..._errors import refused, warn
from ..._state._replica import Loss
from ..._strategies import Gradients
from ..._strategies.choice import use_updates
from .. import _patches
from .._buckets import own_gradient
from .._model._replica import TorchReplica
from .._steps import Closure
from .._tables import _row_steps
from ._early import ELEMENTS_MIN
from ._optim import Hyperparameters
from ._overlap import Overlap
from ._training import Training


class GradientsTraining(Training):
    """A training in which the servers run the optimizer. The script's only supplies the learning rate."""

    strategy: Gradients

    def __init__(
        self, strategy: Gradients, replica: TorchReplica, optimizer: Optimizer, overlap: bool
    ) -> None:
        super().__init__(strategy, replica)
        self._optimizer, self._hyperparameters = optimizer, Hyperparameters(optimizer)
        self._overlap: Overlap | None = None
        # The learning rate of a push that started during the backward pass.
        self._overlapped_lr = 0.0
        # The loss of the backward pass in progress.
        self._loss: Loss | None = None
        link, strategy.has_asked_for_overlap = strategy.launcher, overlap
        self._is_overlap_optional = not overlap and link.overlap_request != "required"
        self._is_overlap_possible = True
        is_useful = link.overlaps and strategy.variables.layout.size > ELEMENTS_MIN and not replica.tables
        is_wanted = not self._is_overlap_optional or link.overlap_request == "if_possible" and is_useful
        if is_wanted and not link.syncs_in_background:
            self._overlap = Overlap(strategy.buffers, self._begin_push, self._send_from, self._reject_overlap)
        self._changes = changes = contextlib.ExitStack()
        changes.enter_context(optimizer.register_state_dict_pre_hook(self._on_state_read))
        changes.enter_context(optimizer.register_load_state_dict_pre_hook(self._on_state_load))
        changes.enter_context(_patches.replaced_step(optimizer, self._step))

    def _parameters(self) -> dict[str, torch.Tensor]:
        parameters, places = self.replica.parameters(), self.strategy.variables.places
        return dict(itertools.compress(parameters.items(), map(places.__contains__, parameters)))

    def _warn_about_unused(self, parameters: dict[str, torch.Tensor]) -> None:
        proxies = {id(module.proxy) for module in self.replica.proxy_owners}
        if unused := next(
            (n for n, p in parameters.items() if p.grad is None and id(p) not in proxies), None
        ):
            warn(
                "unused-parameter",
                f"{unused} has no gradient, but the servers still apply weight decay and momentum to it",
                hint=f"to skip it as PyTorch does, {use_updates()}",
            )

    def _on_state_read(self, _: Optimizer) -> None:
        if not self.replica.state.is_busy:
            warn(
                "server-optimizer",
                "optimizer.state_dict() has no moments, because the servers run the optimizer",
                hint=use_updates(),
            )

    def _on_state_load(self, _: Optimizer, state_dict: dict[str, Any]) -> None:
        if state_dict["state"] and not self.replica.state.is_busy:
            raise refused(
                "the script loads optimizer state, but the servers run the optimizer", hint=use_updates()
            )

    def backward(self, run_backward: Callable[[], None], roots: Any, loss: Loss | None) -> None:
        def run_overlapped() -> None:
            with contextlib.nullcontext() if self._overlap is None else self._overlap.backward():
                run_backward()

        self._loss = loss
        super().backward(run_overlapped, roots, loss)

    def _reject_overlap(self, problem: str) -> None:
        """The first step has sent nothing yet, so it can still do without overlap."""
        if not self._is_overlap_optional or self._overlap is not None and not self._overlap.is_first_step:
            self.strategy.reject_overlap(problem)
        self._is_overlap_possible = False

    def _complete_overlap(self, overlap: Overlap, lr: float) -> None:
        if self._is_overlap_optional and overlap.is_first_step and not overlap.is_untouched():
            self._is_overlap_possible = False
        if overlap.has_begun:
            self._check_lr(lr)
        overlap.complete()
        if not self._is_overlap_possible:
            overlap.remove()
            self._overlap = None

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        raise refused(
            f"the script steps a second optimizer ({type(optimizer).__name__}), but the servers run only "
            "the first",
            hint=use_updates(),
        )

    def _step(self, closure: Closure | None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        lr, parameters = self._hyperparameters.current_lr(), self._parameters()
        self.strategy.before_step()
        if not self.strategy.launcher.syncs_in_background:
            self.strategy.check_unedited()
        _row_steps.step(self._optimizer)
        if type(None) in map(type, map(own_gradient, parameters.values())):
            self._warn_about_unused(parameters)
        self.steps.on_optimizer_step(self._optimizer)
        begun = (
            self.strategy.buffers.update if self._overlap is not None and self._overlap.has_begun else None
        )
        if self._overlap is not None:
            self._complete_overlap(self._overlap, lr)
        self.strategy.push(begun, self.steps.take_examples(), lr, self.steps.loss)
        _row_steps.after_step()
        self._count_step(self._optimizer)
        return loss

    def _begin_push(self) -> None:
        self._overlapped_lr = self._hyperparameters.current_lr()
        self.strategy.before_step()

    def _send_from(self, variable: int) -> None:
        self._check_lr(lr := self._hyperparameters.current_lr())
        self.strategy.push_from(variable, self.steps.peek_examples(), lr, self._loss)
        # Only the first part of a push has a loss, and reading it waits for the GPU.
        self._loss = None

    def _check_lr(self, lr: float) -> None:
        if self._overlapped_lr != lr:
            self._reject_overlap("the learning rate changed between backward() and optimizer.step()")

    def finish(self) -> None:
        if not self.strategy.is_finished:
            if self._overlap is not None:
                self._overlap.remove()
            self._changes.close()
        super().finish()
