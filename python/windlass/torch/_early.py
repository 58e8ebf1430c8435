"""Starts to average gradients while the backward pass still computes those of earlier layers."""

import functools
import threading
from collections.abc import Callable, Mapping
from typing import Any

import torch

from .._errors import refused
from ._exchange import Exchange, owns_memory

# A smaller model is exchanged in one or two chunks, so there is nothing to overlap.
ELEMENTS_MIN = 1 << 18


class EarlySending:
    """Sends a gradient as soon as it is computed, if it was final at that point in earlier backward passes.

    Reentrant activation checkpointing adds to the gradient of a shared parameter several times, and a hook
    may modify a gradient. Such a script exchanges its gradients after the backward pass.
    """

    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        # The names of the parameters whose gradients have been observed.
        self._observed: set[str] = set()

    def run(
        self,
        run_backward: Callable[[], None],
        parameters: Mapping[str, Any],
        begin: Callable[[], Exchange],
    ) -> Exchange | None:
        """Runs a backward pass, and returns the exchange of these parameters if it has begun.

        Raises:
            Refused: If a gradient changed after it was sent.
        """
        is_small = sum(parameter.numel() for parameter in parameters.values()) <= ELEMENTS_MIN
        # A hook of the script may modify a gradient through `data`, which leaves no trace.
        if not self._is_enabled or is_small or any(map(_has_hooks, parameters.values())):
            run_backward()
            return None
        names, tensors = list(parameters), list(parameters.values())
        # Adding to a gradient also changes any other that shares its memory.
        may_send = [
            name in self._observed and (p.grad is None or owns_memory(p.grad))
            for name, p in parameters.items()
        ]
        backward = _Backward(may_send, begin)
        hooks = [
            parameter.register_post_accumulate_grad_hook(functools.partial(backward.on_gradient, index))
            for index, parameter in enumerate(tensors)
        ]
        try:
            run_backward()
        finally:
            for hook in hooks:
                hook.remove()
        changed = [
            index
            for index, (gradient, version) in backward.computed.items()
            if tensors[index].grad is not gradient or gradient._version != version
        ]
        if changed and backward.exchange is not None and min(changed) < backward.exchange.sent:
            raise refused(
                f"the gradient of {names[min(changed)]} changed during backward() after it had been sent",
                hint="pass `--no-overlap`, which sends the gradients after the backward pass",
            )
        self._is_enabled = not changed
        self._observed.update(names[index] for index in backward.computed)
        return backward.exchange


class _Backward:
    """The gradients of one backward pass."""

    def __init__(self, may_send: list[bool], begin: Callable[[], Exchange]) -> None:
        self._may_send, self._begin = may_send, begin
        # Each gradient as it was first computed, with its version.
        self.computed: dict[int, tuple[torch.Tensor, int]] = {}
        self.exchange: Exchange | None = None
        # Autograd calls hooks from one thread per device.
        self._lock = threading.Lock()

    def on_gradient(self, index: int, parameter: torch.Tensor) -> None:
        """Sends the gradients that no longer wait for an earlier one."""
        if (gradient := parameter.grad) is None:
            return
        with self._lock:
            self.computed.setdefault(index, (gradient, gradient._version))
            sent = ready = 0 if self.exchange is None else self.exchange.sent
            while ready in self.computed and self._may_send[ready]:
                ready += 1
            if ready > sent:
                self.exchange = self.exchange or self._begin()
                self.exchange.send(ready)


def _has_hooks(parameter: torch.Tensor) -> bool:
    return bool(getattr(parameter, "_post_accumulate_grad_hooks", None))
