"""Starts to average gradients while the backward pass still computes those of earlier layers."""

import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.autograd.function import BackwardCFunction

from ..._errors import refused
from .._compat import gradient_hook_count, owns_memory
from .._patches import watching_gradients
from .._transfer import Producers
from ._flat import GradientLayout, GradientStates
from ._hooks import BucketHooks
from ._in_place import Exchange

# A smaller model is exchanged in one or two chunks, so there is nothing to overlap.
ELEMENTS_MIN = 1 << 18
_NO_OVERLAP = "pass `--no-overlap`, which sends the gradients after the backward pass"


class EarlySending:
    """The hooks that send a bucket once it is computed, if it was final then in earlier backward passes.

    Reentrant activation checkpointing adds to the gradient of a shared parameter several times, and a hook
    may read or modify a gradient. Such a script exchanges its gradients after the backward pass.
    """

    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        # The names of the parameters whose gradients have been observed.
        self._observed: set[str] = set()
        # Whether a backward pass has left a parameter out, so that searching the graph is worth its time.
        self._has_unused = False
        # The layout whose parameters have the hooks.
        self._hooked: GradientLayout | None = None
        self._hooks = BucketHooks((), (), self._on_bucket)
        self._backward: _Backward | None = None

    def run(
        self,
        run_backward: Callable[[], None],
        roots: Any,
        layout: GradientLayout,
        before: GradientStates,
        begin: Callable[[], Exchange],
    ) -> Exchange | None:
        """Runs a backward pass, and returns the exchange of these parameters if it has begun.

        Raises:
            Refused: If a gradient changed after it was sent, or was read while its mean overwrote it.
        """
        if not (self._is_enabled and layout.elements > ELEMENTS_MIN and self._hook(layout)):
            run_backward()
            return None
        unused = _unreachable(roots, layout.parameters) if self._has_unused else set()
        held_back = self._held_back(layout, before, unused)
        # An unused parameter may have a gradient from an earlier backward pass.
        for index in unused:
            self._hooks.producers.add(layout.parameters[index])
        self._backward = backward = _Backward(layout, before, held_back, unused, begin)
        try:
            with watching_gradients(backward.on_read):
                run_backward()
        finally:
            self._backward = None
        if not backward.check(after := GradientStates.of(layout.parameters)):
            self.stop()
        final = len(backward.final.gradients)
        if not self._observed.issuperset(layout.names):
            self._observed.update(name for i, name in enumerate(layout.names[:final]) if i not in unused)
        self._has_unused = self._has_unused or not all(before.changes(after))
        return backward.exchange

    def stop(self) -> None:
        """Removes the hooks for good."""
        self._is_enabled = False
        self._unhook()

    def _hook(self, layout: GradientLayout) -> bool:
        """Returns whether these are the only hooks. Another may edit `data`, which leaves no trace."""
        if layout is not self._hooked:
            self._unhook()
            self._hooked = layout
            last = {bucket.stop - 1 for bucket in layout.buckets}
            self._hooks = BucketHooks(layout.parameters, last, self._on_bucket)
        return gradient_hook_count(layout.parameters) == len(self._hooks)

    def _unhook(self) -> None:
        self._hooks.remove()
        self._hooked = None

    def _on_bucket(self) -> None:
        if self._backward is not None:
            self._backward.on_bucket(self._hooks.producers)

    def _held_back(self, layout: GradientLayout, before: GradientStates, unused: set[int]) -> int:
        """Returns the index of the first gradient that must wait for the end of the backward pass."""
        gradients = before.gradients
        if self._observed.issuperset(layout.names) and set(map(type, gradients)) == {type(None)}:
            return len(gradients)
        for index, (name, gradient) in enumerate(zip(layout.names, gradients, strict=True)):
            # Adding to a gradient also changes any other that shares its memory.
            may_be_shared = gradient is not None and not owns_memory(gradient)
            if may_be_shared or not (name in self._observed or index in unused):
                return index
        return len(gradients)


class _Backward:
    """The gradients of one backward pass."""

    def __init__(
        self,
        layout: GradientLayout,
        before: GradientStates,
        held_back: int,
        unused: set[int],
        begin: Callable[[], Exchange],
    ) -> None:
        self._layout, self._before, self._held_back, self._begin = layout, before, held_back, begin
        self._unused = unused
        self.exchange: Exchange | None = None
        # The number of buckets that have been found complete, and their gradients as they were then.
        self._complete, self.final = 0, GradientStates([], [])
        # Autograd calls hooks from one thread per device.
        self._lock = threading.RLock()
        # For the id of each parameter whose gradient the script has read, the gradients sent until then.
        self._reads: dict[int, int] = {}

    def on_read(self, parameter: torch.Tensor) -> None:
        """Called when any code reads a parameter's `grad`."""
        with self._lock:
            self._reads[id(parameter)] = 0 if self.exchange is None else self.exchange.sent

    def on_bucket(self, producers: Producers) -> None:
        """Sends the buckets that no longer wait for an earlier one."""
        with self._lock:
            while self._complete_next():
                if len(self.final.gradients) <= self._held_back:
                    producers.mark_ready()
                    self.exchange = self.exchange or self._begin()
                    self.exchange.send(self._complete)

    def _complete_next(self) -> bool:
        if self._complete == len(self._layout.buckets):
            return False
        bucket = self._layout.buckets[self._complete]
        now = GradientStates.of(self._layout.parameters[bucket])
        are_computed = self._before.part(bucket).changes(now)
        if not all(are_computed) and any(
            not (is_computed or index in self._unused)
            for index, is_computed in enumerate(are_computed, bucket.start)
        ):
            return False
        self._complete += 1
        self.final.gradients.extend(now.gradients)
        self.final.versions.extend(now.versions)
        return True

    def check(self, after: GradientStates) -> bool:
        """Returns whether every gradient was final when it was found, and the script has read none."""
        names, exchange, changes = self._layout.names, self.exchange, self.final.changes(after)
        if any(changes) and exchange is not None and (index := changes.index(True)) < exchange.sent:
            raise refused(
                f"the gradient of {names[index]} changed during backward() after it had been sent",
                hint=_NO_OVERLAP,
            )
        for key, sent in self._reads.items():
            index = self._layout.indices.get(key, sent)
            if index < sent and exchange is not None and exchange.is_in_place(index):
                raise refused(
                    f"a hook read the gradient of {names[index]} while averaging left its elements undefined",
                    hint=_NO_OVERLAP,
                )
        return not (any(changes) or self._reads)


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
