"""Turns what a script does with PyTorch into steps, for the part of the run that depends on its mode."""

import abc
import weakref
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ..._errors import refused, warn
from ..._runtime import _agreement
from ..._runtime._launcher import Launcher
from ..._state._replica import Loss
from .. import _patches, _privacy, _registry, _validation
from .._compat import uses_python_reducer
from .._patches import Function
from .._steps import StepTracker, examples_in, loss_of
from .._uncompiled import uncompiled
from ._ddp import Hook, Wrapped
from ._loaders import Loaders
from ._rank import Rank


class Trainer(Rank):
    """A rank that counts steps. A step ends when all optimizers of an iteration have stepped."""

    def __init__(self, launcher: Launcher, timeout: timedelta, share: str) -> None:
        super().__init__(launcher, timeout, share)
        self._steps = StepTracker(counts_each_optimizer=False)
        self.loaders = Loaders(self._end_epoch, self._end_loop, self._on_unclear_epoch)
        # The models that were wrapped with no backward pass in between, such as the two of a GAN.
        self.latest: list[Wrapped] = []
        self._has_run_backward, self._step_count = False, 0
        # The rows of the input of DDP's latest forward pass, and those of the step's backward passes.
        self._input_rows = self._step_rows = 0
        self._privacy: _privacy.Privacy | None = None
        _patches.SCALER_STEP.install(self._step_with_scaler)
        self._join_calls = weakref.WeakKeyDictionary[nn.Module, Any]()
        _patches.JOIN_NOTICE.install(self._notify_join)

    def _notify_join(self, notify: Function, joinable: Any) -> Any:
        """Retains the call that counts the ranks in `join()`. DDP keeps only its C++ part, and would hang."""
        work = notify(joinable)
        if work is not None and isinstance(joinable, nn.Module):
            self._join_calls[joinable] = work
        return work

    def _observe_ddp(self, hook: Hook | None, hook_reason: str) -> None:
        """Gives every new wrapper this hook. `hook_reason` names the flag that requires one."""
        register = nn.parallel.DistributedDataParallel.register_comm_hook

        def on_init(initialize: Function, wrapper: Any, module: nn.Module, *args: Any, **kwargs: Any) -> None:
            self._before_wrap(module)
            initialize(wrapper, module, *args, **kwargs)
            if not (self.latest or uses_python_reducer(wrapper)):
                _patches.DDP_FORWARD.install(self._count_input)
            model = Wrapped.of(wrapper, self.link.size)
            self._on_wrap(model, wrapper)
            self.latest = [model] if self._has_run_backward else [*self.latest, model]
            self._has_run_backward = False
            if hook is not None:
                # DDP checks the names and annotations of a hook's parameters.
                register(wrapper, model, uncompiled(lambda state, bucket: hook(state, bucket)))

        def reject_hook(*_: Any, **__: Any) -> None:
            raise refused(
                f"the script registers a DDP communication hook, which cannot be used with {hook_reason}",
                hint="remove the hook, or use `--mode sync` without codecs",
            )

        _patches.DDP_INIT.install(on_init)
        if hook is not None:
            _patches.DDP_COMM_HOOK.install(reject_hook)

    def _count_input(self, forward: Function, wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
        if torch.is_grad_enabled() and self.loaders.trained is None:
            inputs = (*args, *kwargs.values())
            first = next(iter(inputs), None)
            is_unbatched = isinstance(first, torch.Tensor) and first.is_floating_point() and first.ndim == 1
            self._input_rows = 1 if is_unbatched else examples_in(inputs)
        return forward(wrapper, *args, **kwargs)

    def _before_wrap(self, module: nn.Module) -> None:
        """Called before DDP gives every rank the tensors of rank 0."""

    def _on_wrap(self, model: Wrapped, wrapper: nn.parallel.DistributedDataParallel) -> None:
        """Called when the script has wrapped a module in DDP."""

    def backward(self, run_backward: Callable[[], None], roots: Any) -> None:
        waits, loss = self.link.waits, loss_of(roots)
        waits.last_future = None
        self._steps.before_backward()
        if not (self._has_run_backward or self._step_count):
            self._before_first_backward()
        self.link.client.set_in_backward(True)
        try:
            run_backward()
        finally:
            self.link.client.set_in_backward(False)
        self._step_rows, self._input_rows = self._step_rows + self._input_rows, 0
        waits.end(waits.last_future)
        self._has_run_backward = True
        self._steps.on_backward(loss)
        self.loaders.after_backward()
        self._after_backward()
        if self._privacy is None and (private := _privacy.wrappers_of(_registry.optimizers())):
            self._privacy = _privacy.Privacy(self.link.launcher, private)

    @uncompiled
    def after_step(self, optimizer: Optimizer) -> None:
        parameters = _registry.parameters_of(optimizer)
        # An optimizer of plain tensors, such as adversarial inputs, is the rank's own business.
        if not any(isinstance(parameter, nn.Parameter) for parameter in parameters):
            return
        self._check(optimizer)
        if self._steps.on_optimizer_step(optimizer):
            self.loaders.after_step(self._report_step)

    def _report_step(self, examples: int) -> None:
        rows, self._step_rows = self._step_rows, 0
        if self._privacy is None:
            # The rows may not be examples, so they are only reported, and never weight an update.
            self._step(examples, rows if rows and not self.loaders.trained else examples, self._steps.loss)
        else:
            examples = self._privacy.after_step(self._steps.stepped)
            self._step(examples, examples, None)
        self._step_count += 1
        if self._step_count == 1 and _validation.registered() and self.link.launcher.mode != "fedavg":
            warn(
                "ignored-argument",
                f"validate_with() has no effect on a process group with `--mode {self.link.launcher.mode}`",
                hint="use `--mode fedavg`, or report metrics with windlass.log()",
            )
        if self._step_count == 1 and (epoch := self.loaders.trained) and epoch.common_dataset:
            _agreement.record("datasets", "first loader", epoch.common_dataset)
        if self._step_count in _agreement.STEPS:
            _agreement.compare(self.link.launcher)

    def _step_with_scaler(
        self, step: Function, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """With local gradients, a scaler skips different steps on each rank, but all must count alike."""
        before = len(self._steps.stepped)
        result = step(scaler, optimizer, *args, **kwargs)
        if len(self._steps.stepped) == before and not self._steps.is_counted:
            self.after_step(optimizer)
        return result

    def _before_first_backward(self) -> None:
        """Called when the script has finished its setup."""

    def _after_backward(self) -> None:
        """Called after each backward pass."""

    def _end_epoch(self) -> None:
        """Called after an epoch's last step."""

    def _end_loop(self) -> None:
        """Called after that, when the script is about to leave its loop over the batches."""

    def _on_unclear_epoch(self, problem: str) -> None:
        """Called if the end of an epoch was noticed late, or will not be noticed."""

    @abc.abstractmethod
    def _check(self, optimizer: Optimizer) -> None:
        """Raises `Refused` if the run's flags do not apply to what an optimizer trains."""

    @abc.abstractmethod
    def _step(self, examples: int, work: int, loss: Loss | None) -> None:
        """Called once per step, with its weight in an average, and the examples to report."""
