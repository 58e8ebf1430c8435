"""Runs the functions with which a script evaluates its model."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from .._errors import refused

_registered: Callable[[], Any] | None = None
_has_training_begun = False


def register(function: Callable[[], Any]) -> None:
    """Implements `validate_with`."""
    global _registered
    if not callable(function):
        raise refused("validate_with() requires a function", hint="pass the function without calling it")
    if _has_training_begun:
        raise refused(
            "validate_with() was called after training had begun",
            hint="call it before the script reads its first batch or calls its model",
        )
    _registered = function


def registered() -> Callable[[], Any] | None:
    """Returns that function for a training that begins. It cannot be changed afterward."""
    global _has_training_begun
    _has_training_begun = True
    return _registered


def in_eval_mode(function: Callable[[], Any] | None, models: Sequence[nn.Module]) -> Callable[[], Any] | None:
    """Returns a version of the function that runs with these models in eval mode, and without gradients."""
    if function is None:
        return None

    @torch.no_grad()
    def evaluate() -> Any:
        modes = [(module, module.training) for root in models for module in root.modules()]
        for root in models:
            root.eval()
        try:
            return function()
        finally:
            for module, is_training in modes:
                module.training = is_training

    return evaluate
