"""Overlaps communication with computation by sending gradients during the backward pass."""

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from ..._errors import refused

_HINT = "remove overlap=True, which sends each gradient as soon as backward() computes it"


class Overlap:
    """Copies each gradient into the push buffer as soon as it is computed.

    A push runs from the last parameter to the first. `send_from` is called with a parameter's index once its
    gradient and the gradients of all later parameters are ready.
    """

    def __init__(self, named: dict[str, Any], views: list[Any], send_from: Callable[[int], None]) -> None:
        self._named, self._views, self._send_from = list(named.items()), views, send_from
        self._ready: set[int] = set()
        # All gradients from this index onward are ready.
        self._ready_from = len(named)
        # The first step sends nothing early. It only checks that the script does not modify its gradients.
        self._is_first_step = True
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(functools.partial(self._on_gradient, index))
            for index, parameter in enumerate(named.values())
        ]

    def _on_gradient(self, index: int, parameter: Any) -> None:
        if index in self._ready:
            name, _ = self._named[index]
            raise refused(f"{name} received a second gradient before optimizer.step()", hint=_HINT)
        self._views[index].copy_(gradient_of(parameter))
        self._ready.add(index)
        while self._ready_from - 1 in self._ready:
            self._ready_from -= 1
        if not self._is_first_step and self._ready_from <= index:
            self._send_from(self._ready_from)

    def complete(self) -> None:
        """Fills in the gradients that backward() skipped, and checks that the others are unmodified."""
        for index, (name, parameter) in enumerate(self._named):
            view, gradient = self._views[index], gradient_of(parameter)
            if index not in self._ready:
                view.copy_(gradient)
            elif not np.array_equal(view.numpy().view(np.int32), gradient.numpy().view(np.int32)):
                raise refused(
                    f"the gradient of {name} was modified after backward(), for example by clipping",
                    hint=_HINT,
                )
        self._ready, self._ready_from, self._is_first_step = set(), len(self._named), False

    def remove(self) -> None:
        """Removes the gradient hooks."""
        for hook in self._hooks:
            hook.remove()


def gradient_of(parameter: Any) -> Any:
    """Returns a parameter's gradient as a flat float32 CPU tensor, copying it only if necessary."""
    gradient = torch.zeros_like(parameter, device="cpu") if parameter.grad is None else parameter.grad
    gradient = gradient.detach().to_dense()
    if gradient.is_complex():
        gradient = torch.view_as_real(gradient.resolve_conj())
    return gradient.to("cpu", torch.float32).reshape(-1).contiguous()
