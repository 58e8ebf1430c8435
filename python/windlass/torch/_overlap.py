"""Sends the gradients of a PyTorch model while the backward pass is still computing others."""

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from .._windlass import Refused

_WAY_OUT = "leave out overlap=True, which sends each gradient as backward() makes it"


class Overlap:
    """Copies each gradient into its part of a push as soon as it is made.

    A push goes from the last parameter to the first. `send_from` is called with the number of a parameter
    when its gradient and all later ones are there.
    """

    def __init__(self, named: dict[str, Any], parts: list[Any], send_from: Callable[[int], None]) -> None:
        self._named, self._parts, self._send_from = list(named.items()), parts, send_from
        self._made: set[int] = set()
        self._first = len(named)
        # The first step only shows whether the script leaves its gradients alone.
        self._is_tried = False
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(functools.partial(self._take, index))
            for index, parameter in enumerate(named.values())
        ]

    def _take(self, index: int, parameter: Any) -> None:
        if index in self._made:
            raise Refused(
                f"{self._named[index][0]} got a second gradient before optimizer.step(): {_WAY_OUT}"
            )
        self._parts[index].copy_(gradient_of(parameter))
        self._made.add(index)
        while self._first - 1 in self._made:
            self._first -= 1
        if self._is_tried and self._first <= index:
            self._send_from(self._first)

    def complete(self) -> None:
        """Fills the parts that backward() has left out, and checks that no other gradient has changed."""
        for index, (name, parameter) in enumerate(self._named):
            part, now = self._parts[index], gradient_of(parameter)
            if index not in self._made:
                part.copy_(now)
            elif not np.array_equal(part.numpy().view(np.int32), now.numpy().view(np.int32)):
                raise Refused(
                    f"the gradient of {name} was changed after backward(), as by clipping: {_WAY_OUT}"
                )
        self._made, self._first, self._is_tried = set(), len(self._named), True

    def remove(self) -> None:
        """Leaves later backward passes alone."""
        for hook in self._hooks:
            hook.remove()


def gradient_of(parameter: Any) -> Any:
    """A parameter's gradient as dense float32 in main memory, without a copy if it is that already."""
    if parameter.grad is None:
        return torch.zeros(parameter.shape, dtype=torch.float32, device="cpu")
    return parameter.grad.detach().to_dense().to("cpu", torch.float32)
