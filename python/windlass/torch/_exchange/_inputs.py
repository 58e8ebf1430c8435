"""Notices workers that give their models the same inputs. With dropout, their gradients do not show that."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from ..._errors import diagnostic
from ..._runtime._agreement import BatchRecorder
from ..._strategies import Strategy
from .. import _compat, _patches

_TENSORS_MAX = 16


class InputCheck:
    """A check of the model's inputs in a few steps after the first, during which a script may have joined."""

    def __init__(self, strategy: Strategy, models: Sequence[nn.Module]) -> None:
        self._recorder = BatchRecorder(f"inputs of training {strategy.progress.training}")
        self._modules = {id(module) for model in models for module in model.modules()}
        self._is_due = strategy.launcher.size > 1 and not strategy.launcher.is_private
        self._is_watching = self._is_in_call = False
        self._inputs: list[torch.Tensor] = []

    def on_step(self) -> None:
        """Called after an optimizer has stepped."""
        if self._is_watching:
            self._recorder.add(self._inputs)
            self._inputs = []
            if not self._recorder.remaining:
                self.stop()
        elif self._is_due:
            # An earlier training may have ended while it was watching.
            _patches.MODULE_CALL.undo()
            _patches.MODULE_CALL.install(self._call)
            self._is_watching = True

    def stop(self) -> None:
        """Ends the check. A loader that Windlass partitions needs none."""
        _patches.MODULE_CALL.undo()
        self._is_due, self._is_watching, self._inputs = False, False, []

    def _call(self, call: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or self._is_in_call or id(module) not in self._modules:
            return call(module, *args, **kwargs)
        if torch.is_grad_enabled():
            self._keep([*args, *kwargs.values()])
        self._is_in_call = True
        try:
            return call(module, *args, **kwargs)
        finally:
            self._is_in_call = False

    @diagnostic()
    def _keep(self, values: Any) -> None:
        """Keeps the tensors until the step has ended, since reading one here would make a GPU wait."""
        for value in values:
            if isinstance(value, dict | list | tuple):
                self._keep(value.values() if isinstance(value, dict) else value)
            elif _compat.is_plain(value) and not value.requires_grad and len(self._inputs) < _TENSORS_MAX:
                self._inputs.append(value)
