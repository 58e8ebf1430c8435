"""Overlaps communication with computation by pushing gradients during the backward pass."""

import contextlib
import functools
import itertools
import operator
import threading
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from ..._state._measures import is_finite
from ..._strategies.buffers import Buffers
from ..._windlass import checksum
from .. import _buckets
from .._model import _measures
from .._model._packer import TorchPacker
from .._transfer import DownloadQueue, download
from ._flat import GradientStates
from ._hooks import BucketHooks


class Overlap:
    """The hooks that copy each bucket of gradients into the push buffer as soon as it is computed.

    A push runs from the last bucket to the first. `begin` is called before its first bucket is copied, and
    `send_from` with a variable's index once it and all later ones have been. `reject` is called with any
    condition that the script breaks.
    """

    def __init__(
        self,
        buffers: Buffers,
        begin: Callable[[], None],
        send_from: Callable[[int], None],
        reject: Callable[[str], None],
    ) -> None:
        self._buffers, self._begin, self._send_from, self._reject = buffers, begin, send_from, reject
        # The first step sends nothing early. It only checks that the script does not modify its gradients.
        self.is_first_step = True
        self._hooks = BucketHooks((), (), self._on_bucket)
        self._hooked: tuple[list[int], list[slice]] | None = None
        self._step: _Step | None = None
        self._push: _Push | None = None
        # Autograd calls hooks from one thread per device.
        self._lock = threading.Lock()

    @property
    def has_begun(self) -> bool:
        """Whether this step has copied any gradient."""
        return self._push is not None

    @contextlib.contextmanager
    def backward(self) -> Iterator[None]:
        """Surrounds a backward pass."""
        self._step = step = self._step or self._begin_step()
        earlier = GradientStates.of(step.parameters)
        yield
        again = map(
            operator.and_, step.before.changes(earlier), earlier.changes(GradientStates.of(step.parameters))
        )
        if names := list(itertools.compress(step.names, again)):
            return self._reject(
                f"{names[-1]} received a second gradient before optimizer.step(), as in accumulation"
            )
        self._on_bucket()
        if self.is_first_step:
            step.checksums = {index: _checksum(step.flat_gradient(index)) for index in step.computed}

    def _begin_step(self) -> "_Step":
        packer = self._buffers.gradient_packer()
        assert isinstance(packer, TorchPacker)
        step = _Step(packer)
        if (hooked := (list(map(id, step.parameters)), step.buckets)) != self._hooked:
            self._hooks.remove()
            ends = {bucket.start for bucket in step.buckets}
            self._hooks, self._hooked = BucketHooks(step.parameters, ends, self._on_bucket), hooked
        return step

    def _on_bucket(self) -> None:
        with self._lock:
            while self._step is not None and (index := self._step.complete_next()) is not None:
                if not self.is_first_step:
                    self._hooks.producers.mark_ready()
                    self._push = self._push or self._begin_push(self._step)
                    self._push.put(index)
            if self._push is not None and (variable := self._push.take_arrived()) is not None:
                self._send_from(variable)

    def _begin_push(self, step: "_Step") -> "_Push":
        self._begin()
        packer = self._buffers.begin_early_gradients()
        assert isinstance(packer, TorchPacker)
        return _Push(step, *packer.begin_encoding(self._buffers.update))

    def is_untouched(self) -> bool:
        """Whether the first step has computed every gradient, and has written to none afterward.

        Unlike `complete`, this notices clipping that has had no effect so far.
        """
        step = self._step
        return (
            step is not None
            and len(step.computed) == len(step.buckets)
            and not any(map(step.written, step.computed))
        )

    def complete(self) -> None:
        """Checks that the computed gradients are unmodified. A push that has begun gets the others."""
        step, push, self._step, self._push = self._step, self._push, None, None
        if step is not None:
            if push is not None:
                push.finish()
            self._check(step)
        if push is not None and (name := self._buffers.changed_statistic()) is not None:
            self._reject(f"{name} changed between backward() and optimizer.step()")
        self.is_first_step = False

    def _check(self, step: "_Step") -> None:
        results = []
        for index, expected in step.checksums.items():
            flat = step.flat_gradient(index)
            is_valid = (
                torch.tensor(is_finite(flat.float().numpy())) if flat.is_cpu else _measures.is_finite(flat)
            )
            results.append(torch.stack([(_checksum(flat) == expected).all(), is_valid.to(flat.device)]))
        for index, (is_same, is_valid) in zip(
            step.checksums, map(Tensor.tolist, download(results)), strict=True
        ):
            self._buffers.is_update_finite &= is_valid
            if not is_same:
                self._reject(f"{step.describe(index)} was modified after backward(), for example by clipping")

    def remove(self) -> None:
        """Removes the gradient hooks."""
        self._hooks.remove()


class _Step:
    """The gradients of one step."""

    def __init__(self, packer: TorchPacker) -> None:
        self.parameters, self.buckets = packer.buckets()
        self.names, self.variables = list(packer.indices), list(packer.indices.values())
        self.before = GradientStates.of(self.parameters)
        # The buckets that have been found complete, with their gradients as they were then.
        self.computed: dict[int, GradientStates] = {}
        self.checksums: dict[int, Tensor] = {}

    def complete_next(self) -> int | None:
        """Returns the last bucket that was incomplete so far, if all of its gradients are there now."""
        if (index := len(self.buckets) - len(self.computed) - 1) < 0:
            return None
        now = GradientStates.of(self.parameters[bucket := self.buckets[index]])
        if not all(self.before.part(bucket).changes(now)):
            return None
        self.computed[index] = now
        return index

    def gradients(self, index: int) -> list[Tensor]:
        """Returns those of a bucket."""
        return _buckets.gradients_of(self.parameters[self.buckets[index]])

    def flat_gradient(self, index: int) -> Tensor:
        """Returns them in one tensor."""
        return _buckets.real_flat_of(self.gradients(index))

    def written(self, index: int) -> list[str]:
        """Returns the parameters of a complete bucket whose gradients have visibly been written since."""
        bucket = self.buckets[index]
        changes = self.computed[index].changes(GradientStates.of(self.parameters[bucket]))
        return list(itertools.compress(self.names[bucket], changes))

    def describe(self, index: int) -> str:
        """Names the modified gradient of a bucket. An edit through `data` does not show which one that is."""
        names, written = self.names[self.buckets[index]], self.written(index)
        if written or len(names) == 1:
            return f"the gradient of {(written or names)[0]}"
        return f"one of the gradients from {names[0]} to {names[-1]}"


class _Push:
    """The buckets on their way to the host, from the last to the first."""

    def __init__(self, step: _Step, targets: list[Tensor], encode: Callable[[int, Tensor], Tensor]) -> None:
        self._step, self._targets, self._encode = step, targets, encode
        self._queue, self._arrived = DownloadQueue(), 0

    def put(self, index: int) -> None:
        """Starts to copy the next bucket."""
        self._queue.put(
            self._step.gradients(index), self._targets[index], functools.partial(self._encoded, index)
        )

    def _encoded(self, index: int, gradients: Sequence[Tensor]) -> Tensor:
        flat = _buckets.real_flat_of(gradients)
        self._step.checksums[index] = _checksum(flat)
        return self._encode(index, flat)

    def take_arrived(self) -> int | None:
        """Returns the first variable that is on the host, if any bucket has arrived since the last call."""
        self._arrived += (count := self._queue.take_arrived())
        return self._step.variables[self._step.buckets[-self._arrived].start] if count else None

    def finish(self) -> None:
        """Copies the remaining buckets, and waits for all."""
        for index in reversed(range(len(self._targets) - len(self._step.computed))):
            self.put(index)
        for _ in self._queue.take_rest():
            pass


def _checksum(flat: Tensor) -> Tensor:
    if not flat.is_cpu:
        return _measures.checksum(flat)
    return torch.tensor(checksum(flat.contiguous().view(torch.uint8).numpy()) % (1 << 63), device="cpu")
