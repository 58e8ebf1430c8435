"""Starts to average gradients while the backward pass still computes those of earlier layers."""

import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.autograd.function import BackwardCFunction

from ..._errors import refused
from .._compat import may_have_gradient_hooks, owns_memory, version_of
from .._patches import watching_gradients
from .._transfer import mark_ready
from ._in_place import Exchange

# A smaller model is exchanged in one or two chunks, so there is nothing to overlap.
ELEMENTS_MIN = 1 << 18
_NO_OVERLAP = "pass `--no-overlap`, which sends the gradients after the backward pass"

# A parameter's gradient, and the version of that tensor.
GradientState = tuple[torch.Tensor | None, int]


class EarlySending:
    """The hooks that send a gradient once it is computed, if it was final then in earlier backward passes.

    Reentrant activation checkpointing adds to the gradient of a shared parameter several times, and a hook
    may read or modify a gradient. Such a script exchanges its gradients after the backward pass.
    """

    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        # The names of the parameters whose gradients have been observed.
        self._observed: set[str] = set()
        # Whether a backward pass has left a parameter out, so that searching the graph is worth its time.
        self._has_unused = False

    def run(
        self,
        run_backward: Callable[[], None],
        roots: Any,
        parameters: Mapping[str, Any],
        begin: Callable[[], Exchange],
    ) -> Exchange | None:
        """Runs a backward pass, and returns the exchange of these parameters if it has begun.

        Raises:
            Refused: If a gradient changed after it was sent, or was read while its mean overwrote it.
        """
        is_small = sum(parameter.numel() for parameter in parameters.values()) <= ELEMENTS_MIN
        # A hook of the script may modify a gradient through `data`, which leaves no trace.
        if not self._is_enabled or is_small or any(map(may_have_gradient_hooks, parameters.values())):
            run_backward()
            return None
        names, tensors = list(parameters), list(parameters.values())
        unused = _unreachable(roots, tensors) if self._has_unused else set()
        for index in unused:
            # It may have a gradient from an earlier backward pass.
            mark_ready(tensors[index])
        # Adding to a gradient also changes any other that shares its memory.
        may_send = [
            (name in self._observed or index in unused) and (p.grad is None or owns_memory(p.grad))
            for index, (name, p) in enumerate(parameters.items())
        ]
        backward = _Backward(may_send, begin, {index: gradient_state(tensors[index]) for index in unused})
        hooks = [
            parameter.register_post_accumulate_grad_hook(functools.partial(backward.on_gradient, index))
            for index, parameter in enumerate(tensors)
        ]
        try:
            with watching_gradients(backward.on_read):
                run_backward()
        finally:
            for hook in hooks:
                hook.remove()
        changed = [index for index, state in backward.computed.items() if has_changed(tensors[index], state)]
        if changed and backward.exchange is not None and min(changed) < backward.exchange.sent:
            raise refused(
                f"the gradient of {names[min(changed)]} changed during backward() after it had been sent",
                hint=_NO_OVERLAP,
            )
        for index, (name, parameter) in enumerate(parameters.items()):
            was_sent = index < backward.reads.get(id(parameter), 0)
            if was_sent and backward.exchange is not None and backward.exchange.is_in_place(index):
                raise refused(
                    f"a hook read the gradient of {name} while averaging left its elements undefined",
                    hint=_NO_OVERLAP,
                )
        self._is_enabled = not (changed or backward.reads)
        computed = backward.computed.keys() - unused
        self._observed.update(names[index] for index in computed)
        self._has_unused |= len(computed) < len(names)
        return backward.exchange


class _Backward:
    """The gradients of one backward pass."""

    def __init__(
        self, may_send: list[bool], begin: Callable[[], Exchange], unused: dict[int, GradientState]
    ) -> None:
        self._may_send, self._begin = may_send, begin
        # Each gradient as it was first computed. That of an unused parameter is final from the start.
        self.computed = unused
        self.exchange: Exchange | None = None
        # Autograd calls hooks from one thread per device.
        self._lock = threading.RLock()
        self._is_in_own_hook = False
        # For the id of each parameter whose gradient the script has read, the gradients sent until then.
        self.reads: dict[int, int] = {}

    def on_read(self, parameter: torch.Tensor) -> None:
        """Called when any code reads a parameter's `grad`."""
        with self._lock:
            if not self._is_in_own_hook:
                self.reads[id(parameter)] = 0 if self.exchange is None else self.exchange.sent

    def on_gradient(self, index: int, parameter: torch.Tensor) -> None:
        """Sends the gradients that no longer wait for an earlier one."""
        with self._lock:
            self._is_in_own_hook = True
            self._send_ready(index, parameter)
            self._is_in_own_hook = False

    def _send_ready(self, index: int, parameter: torch.Tensor) -> None:
        if parameter.grad is not None:
            mark_ready(parameter.grad)
            self.computed.setdefault(index, gradient_state(parameter))
            sent = ready = 0 if self.exchange is None else self.exchange.sent
            while ready in self.computed and self._may_send[ready]:
                ready += 1
            if ready > sent:
                self.exchange = self.exchange or self._begin()
                self.exchange.send(ready)


def gradient_state(parameter: torch.Tensor) -> GradientState:
    """Returns what `has_changed` compares a parameter's gradient with."""
    return parameter.grad, 0 if parameter.grad is None else version_of(parameter.grad)


def has_changed(parameter: torch.Tensor, state: GradientState) -> bool:
    """Whether a parameter's gradient has been replaced or modified since it had this state."""
    gradient, version = gradient_state(parameter)
    return gradient is not state[0] or version != state[1]


def _unreachable(roots: Any, parameters: Sequence[torch.Tensor]) -> set[int]:
    """Returns the indices of the parameters that a backward pass from these tensors is certain to skip."""
    roots = roots if isinstance(roots, list | tuple) else [roots]
    pending: list[Any] = [getattr(root, "grad_fn", None) for root in roots]
    seen, reached = set(pending), set()
    while pending:
        node = pending.pop()
        # A custom function may run a backward pass of its own, as reentrant checkpointing does.
        if node is None or isinstance(node, BackwardCFunction):
            return set()
        if (leaf := getattr(node, "variable", None)) is not None:
            reached.add(id(leaf))
        following = {child for child, _ in node.next_functions if child is not None} - seen
        seen |= following
        pending += following
    return {index for index, parameter in enumerate(parameters) if id(parameter) not in reached}
