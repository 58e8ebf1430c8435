"""Replaces the gradients of PyTorch parameters with their mean over all workers, in place where possible."""

import math
import operator
import struct
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..._state._replica import Loss
from ..._strategies import Average
from ..._strategies.average import Bucket
from .. import _buckets
from .._compat import copy_each, owns_memory
from .._transfer import DownloadQueue, upload, upload_flat
from ._flat import GradientLayout, flatten, own_gradient

# What a worker has for a parameter.
_NONE, _DENSE, _SPARSE = range(3)
# The worker's weight and its loss, which follow those in its note.
_WEIGHT_AND_LOSS = struct.Struct("<Qd")
_is_sparse, _has_graph = operator.attrgetter("is_sparse"), operator.attrgetter("requires_grad")


class Exchange:
    """One averaging. Gradients are sent bucket by bucket, in the order of the layout."""

    def __init__(
        self, strategy: Average, layout: GradientLayout, weight: int, examples: int, loss: Loss | None
    ) -> None:
        self._strategy, self.layout, self.weight, self._examples = strategy, layout, weight, examples
        # The number of buckets that have been handed over.
        self.sent_buckets = 0
        # The flat buckets so far, and the indices of the gradients that are their own bucket, by address.
        self._flats: list[Tensor] = []
        self._in_place: dict[int, int] = {}
        self._queue = None if layout.is_on_host else DownloadQueue()
        self._has_begun = False
        if self._queue is not None and isinstance(loss, Tensor):
            # The loss arrives with the first gradients, which saves a wait for the GPU.
            self._queue.put([loss])
        else:
            self._begin(loss)

    @property
    def sent(self) -> int:
        """The number of gradients that have been handed over."""
        return self.layout.buckets[self.sent_buckets - 1].stop if self.sent_buckets else 0

    def send(self, count: int) -> None:
        """Starts to exchange the first `count` buckets, which must be final. This never waits for a GPU."""
        if buckets := self._lend(self._hand_over(count)):
            self._strategy.send_in_place(buckets)

    def is_in_place(self, index: int) -> bool:
        """Whether a gradient that has been sent is overwritten in the background, rather than by `finish`."""
        return index in self._in_place.values()

    @torch.no_grad()
    def finish(self, optimizers: Sequence[torch.optim.Optimizer], loss: Tensor | None = None) -> float:
        """Exchanges the other gradients and waits for all means. Returns this worker's part of the weight.

        The optimizers must have the same learning rates on all workers. `loss` is averaged too.
        """
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        settings = repr([float(group["lr"]) for group in groups if group.get("lr") is not None]).encode()
        gradients: list[Any] = list(map(own_gradient, self.layout.parameters))
        own, buckets = _kinds(gradients), self._last_buckets()
        note = own + _WEIGHT_AND_LOSS.pack(self.weight, math.nan if loss is None else float(loss))
        notes = self._strategy.finish_in_place(buckets, settings, note)
        table = np.frombuffer(b"".join(notes), np.uint8).reshape(len(notes), len(note))
        kinds, in_place = table.max(axis=0, initial=_NONE).tobytes(), set(self._in_place.values())
        for bucket, flat in zip(self.layout.buckets, self._flats, strict=True):
            is_dense = set(own[bucket] + kinds[bucket]) == {_DENSE}
            if is_dense and _are_ordinary(gradients[bucket]):
                self._store(bucket, flat, gradients[bucket])
            elif not (is_dense and bucket.start in in_place):
                self._store_each(bucket, flat, kinds[bucket])
        losses = [_WEIGHT_AND_LOSS.unpack(note[-_WEIGHT_AND_LOSS.size :]) for note in notes]
        total: int = sum(weight for weight, _ in losses)
        if loss is not None and total and not any(pace.has_skipped for pace in self._strategy.paces):
            # Autograd may have saved the old value.
            loss.data = torch.full_like(loss, sum(weight * value for weight, value in losses) / total)
        return self.weight / total if total else 0

    def _store(self, bucket: slice, flat: Tensor, gradients: list[Tensor]) -> None:
        if gradients[0].is_cpu and flat.data_ptr() == (staging := self.layout.staging(bucket))[0].data_ptr():
            copy_each(gradients, staging[1])
        else:
            upload_flat(gradients, flat, is_final=True)

    def _store_each(self, bucket: slice, flat: Tensor, kinds: bytes) -> None:
        """Stores the means of a bucket in which some gradient is missing, sparse or not contiguous."""
        parameters = self.layout.parameters[bucket]
        if set(kinds) == {_DENSE} and len(parameters) > 1:
            return upload_flat(list(map(_writable_gradient, parameters)), flat, is_final=True)
        targets, means = [], []
        for parameter, piece, kind in zip(
            parameters, torch.split(flat, self.layout.lengths[bucket]), kinds, strict=True
        ):
            if kind == _NONE:
                # Optimizers skip a parameter that no worker has used.
                parameter.grad = None
            elif kind == _SPARSE:
                parameter.grad = _unflatten(piece, parameter).to(parameter).to_sparse(1)
            else:
                targets.append(_writable_gradient(parameter))
                means.append(_unflatten(piece, parameter))
        upload(targets, means, is_final=len(targets) == 1)

    def _begin(self, loss: Loss | None) -> None:
        layout, reported = self.layout, None if loss is None else float(loss)
        self._strategy.begin_in_place(layout.lengths, layout.dtypes, self.weight, self._examples, reported)
        self._has_begun = True

    def _last_buckets(self) -> list[Bucket]:
        sends_early = self.sent_buckets > 0
        buckets = self._lend(self._hand_over(len(self.layout.buckets)))
        for arrived in () if self._queue is None else self._queue.take_rest():
            buckets += self._lend(arrived)
            if sends_early:
                self._strategy.send_in_place(buckets)
                buckets = []
        return buckets

    def _hand_over(self, count: int) -> list[Tensor]:
        """Takes the buckets up to `count`, and returns the next ones that are on the host."""
        buckets, self.sent_buckets = self.layout.buckets[self.sent_buckets : count], count
        if self._queue is None:
            return [_buckets.flat_of(self._own_gradients(bucket)) for bucket in buckets]
        for bucket in buckets:
            self._queue.put(self._own_gradients(bucket))
        return self._queue.take_arrived()

    def _own_gradients(self, bucket: slice) -> list[Tensor]:
        """Returns gradients whose flat form on the host may be overwritten."""
        parameters = self.layout.parameters[bucket]
        gradients: list[Any] = list(map(own_gradient, parameters))
        if type(None) in map(type, gradients):
            pairs = zip(parameters, gradients, strict=True)
            return [torch.zeros_like(parameter) if own is None else own for parameter, own in pairs]
        if len(gradients) > 1 and gradients[0].is_cpu and not any(map(_is_sparse, gradients)):
            flat, parts = self.layout.staging(bucket)
            with torch.no_grad():
                copy_each(parts, gradients)
            return [flat]
        if len(gradients) > 1 or not (only := gradients[0]).is_cpu or only.layout != torch.strided:
            return gradients
        if (
            _owns_flat_memory(only)
            and self._in_place.setdefault(only.data_ptr(), bucket.start) == bucket.start
        ):
            return gradients
        flat = flatten(only.detach())
        return [flat.clone() if flat.data_ptr() == only.data_ptr() else flat]

    def _lend(self, arrived: list[Tensor]) -> list[Bucket]:
        if arrived and not self._has_begun:
            loss, *arrived = arrived
            self._begin(loss)
        flats, first = list(map(flatten, arrived)), len(self._flats)
        self._flats += flats
        buckets = self.layout.buckets[first : len(self._flats)]
        return [
            (flat.numpy(), self.layout.lengths[bucket]) for flat, bucket in zip(flats, buckets, strict=True)
        ]


def _kinds(gradients: list[Any]) -> bytes:
    if type(None) in map(type, gradients) or any(map(_is_sparse, gradients)):
        return bytes(_NONE if g is None else _SPARSE if g.is_sparse else _DENSE for g in gradients)
    return bytes([_DENSE]) * len(gradients)


def _are_ordinary(gradients: list[Tensor]) -> bool:
    """Whether several gradients can be written as they are. Autograd may have saved one that has a graph."""
    return (
        len(gradients) > 1
        and all(map(Tensor.is_contiguous, gradients))
        and not any(map(_has_graph, gradients))
    )


def _owns_flat_memory(gradient: Tensor) -> bool:
    return gradient.dtype == torch.float32 and gradient.is_contiguous() and owns_memory(gradient)


def _unflatten(flat: Tensor, parameter: Tensor) -> Tensor:
    elements = torch.view_as_complex(flat.clone().view(-1, 2)) if parameter.is_complex() else flat
    return elements.view(parameter.shape)


def _writable_gradient(parameter: Tensor) -> Tensor:
    if parameter.grad is None or not parameter.grad.is_contiguous() and 0 in parameter.grad.stride():
        parameter.grad = torch.empty_like(parameter)
    return parameter.grad.data
