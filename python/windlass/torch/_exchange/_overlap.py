"""Overlaps communication with computation by sending gradients during the backward pass."""

import functools
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from .._model._measures import checksum
from .._transfer import DownloadQueue, download
from ._flat import GradientStates, flatten, gradient_of


class Overlap:
    """The hooks that copy each gradient into the push buffer as soon as it is computed.

    A push runs from the last parameter to the first. `send_from` is called with a parameter's index once its
    gradient and the gradients of all later parameters are ready. `reject` is called with any condition that
    the script breaks.
    """

    def __init__(
        self,
        named: dict[str, Any],
        views: list[Any],
        send_from: Callable[[int], None],
        reject: Callable[[str], None],
    ) -> None:
        self._reject = reject
        self._named, self._views, self._send_from = list(named.items()), views, send_from
        self._ready: set[int] = set()
        # All gradients from this index onward are ready.
        self._ready_from = len(named)
        # The first step sends nothing early. It only checks that the script does not modify its gradients.
        self.is_first_step = True
        # The gradients that are on their way from a GPU, and the checksums of all that were computed on one.
        self._queue, self._queued = DownloadQueue(), deque[int]()
        self._checksums: dict[int, torch.Tensor] = {}
        self._states: dict[int, GradientStates] = {}
        # Autograd calls hooks from one thread per device.
        self._lock = threading.Lock()
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(functools.partial(self._on_gradient, index))
            for index, parameter in enumerate(named.values())
        ]

    def _on_gradient(self, index: int, parameter: Any) -> None:
        with self._lock:
            if index in self._ready or index in self._checksums:
                name, _ = self._named[index]
                problem = f"{name} received a second gradient before optimizer.step(), as in accumulation"
                return self._reject(problem)
            if self.is_first_step:
                self._states[index] = GradientStates.of([parameter])
            before = self._ready_from
            self._copy(index, gradient_of(parameter))
            if not self.is_first_step and self._ready_from < before:
                self._send_from(self._ready_from)

    def _copy(self, index: int, gradient: torch.Tensor) -> None:
        if gradient.is_cpu:
            self._views[index].copy_(flatten(gradient))
            return self._mark_ready(index)
        self._checksums[index] = checksum(gradient.to_dense())
        self._queue.put([gradient], self._views[index], lambda bucket: flatten(bucket[0]))
        self._queued.append(index)
        for _ in range(self._queue.take_arrived()):
            self._mark_ready(self._queued.popleft())

    def _mark_ready(self, index: int) -> None:
        self._ready.add(index)
        while self._ready_from - 1 in self._ready:
            self._ready_from -= 1

    def is_untouched(self) -> bool:
        """Whether the first step has computed every gradient, and has written to none afterward.

        Unlike `complete`, this notices clipping that has had no effect so far.
        """
        changed = (old.changes(GradientStates.of([self._named[i][1]]))[0] for i, old in self._states.items())
        return len(self._states) == len(self._named) and not any(changed)

    def complete(self) -> None:
        """Fills in the gradients that backward() skipped, and checks that the others are unmodified."""
        computed = sorted({*self._ready, *self._checksums})
        for index in set(range(len(self._named))).difference(computed):
            self._copy(index, gradient_of(self._named[index][1]))
        for _ in range(sum(self._queue.take_rest())):
            self._mark_ready(self._queued.popleft())
        for index, is_same in zip(computed, download([self._is_same(i) for i in computed]), strict=True):
            if not is_same:
                name, _ = self._named[index]
                self._reject(f"the gradient of {name} was modified after backward(), for example by clipping")
        self._ready, self._ready_from, self.is_first_step = set(), len(self._named), False
        self._checksums, self._states = {}, {}

    def _is_same(self, index: int) -> torch.Tensor:
        gradient = gradient_of(self._named[index][1])
        if not gradient.is_cpu:
            return (checksum(gradient.to_dense()) == self._checksums[index]).all()
        copied, now = (flat.numpy().view(np.int32) for flat in (self._views[index], flatten(gradient)))
        return torch.tensor(np.array_equal(copied, now), device="cpu")

    def remove(self) -> None:
        """Removes the gradient hooks."""
        for hook in self._hooks:
            hook.remove()
