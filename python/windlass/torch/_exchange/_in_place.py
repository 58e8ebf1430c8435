"""Replaces the gradients of PyTorch parameters with their mean over all workers, in place where possible."""

import bisect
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
from .._buckets import own_gradient
from ._routes import Route, is_sparse

# What a worker has for a parameter.
_NONE, _DENSE, _SPARSE = range(3)
# The worker's weight and its loss, which follow those in its note.
_WEIGHT_AND_LOSS = struct.Struct("<Qd")
_has_graph = operator.attrgetter("requires_grad")


class Exchange:
    """One averaging. Gradients are sent bucket by bucket, in the order of the layout."""

    def __init__(
        self, strategy: Average, route: Route, weight: int, examples: int, loss: Loss | None
    ) -> None:
        self._strategy, self._route, self.layout = strategy, route, route.layout
        self.weight, self._examples = weight, examples
        # The number of buckets that have been handed over.
        self.sent_buckets = 0
        self._has_begun = False
        route.begin(loss)
        if self.layout.is_on_host or not isinstance(loss, Tensor):
            self._begin()

    @property
    def sent(self) -> int:
        """The number of gradients that have been handed over."""
        return self.layout.buckets[self.sent_buckets - 1].stop if self.sent_buckets else 0

    def send(self, count: int) -> None:
        """Starts to exchange the first `count` buckets, which must be final. This never waits for a GPU."""
        self._hand_over(count)
        self._send(self._route.take_arrived())

    def send_instead(self, gradients: list[Tensor]) -> None:
        """Like `send`, with tensors that stand for the gradients of the next bucket, and stay as they are."""
        self._route.put(self.sent_buckets, gradients, may_overwrite=False)
        self.sent_buckets += 1
        self._send(self._route.take_arrived())

    def is_in_place(self, index: int) -> bool:
        """Whether a gradient that has been sent is overwritten in the background, rather than by `finish`."""
        return self._route.is_in_place(bisect.bisect(self.layout.buckets, index, key=lambda b: b.start) - 1)

    @torch.no_grad()
    def finish(self, optimizers: Sequence[torch.optim.Optimizer], loss: Tensor | None = None) -> float:
        """Exchanges the other gradients and waits for all means. Returns this worker's part of the weight.

        The optimizers must have the same learning rates on all workers. `loss` is averaged too.
        """
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        settings = repr([float(group["lr"]) for group in groups if group.get("lr") is not None]).encode()
        gradients = self._gradients()
        own, buckets = _kinds(gradients), self._last_buckets()
        note = own + _WEIGHT_AND_LOSS.pack(self.weight, math.nan if loss is None else float(loss))
        notes = self._strategy.finish_in_place(buckets, settings, note)
        table = np.frombuffer(b"".join(notes), np.uint8).reshape(len(notes), len(note))
        kinds = table.max(axis=0, initial=_NONE).tobytes()
        for index, bucket in enumerate(self.layout.buckets):
            self._store(index, gradients[bucket], own[bucket], kinds[bucket])
        self._route.end()
        losses = [_WEIGHT_AND_LOSS.unpack(note[-_WEIGHT_AND_LOSS.size :]) for note in notes]
        total: int = sum(weight for weight, _ in losses)
        if loss is not None and total and not any(pace.has_skipped for pace in self._strategy.paces):
            # Autograd may have saved the old value.
            loss.data = torch.full_like(loss, sum(weight * value for weight, value in losses) / total)
        return self.weight / total if total else 0

    def _gradients(self) -> list[Any]:
        return list(map(own_gradient, self.layout.parameters))

    def _store(self, index: int, gradients: list[Any], own: bytes, kinds: bytes) -> None:
        """Stores the means of a bucket. The bytes say what this worker, and any, had for each parameter."""
        is_dense = set(own + kinds) == {_DENSE}
        if is_dense and self._route.is_in_place(index):
            return
        if is_dense and _are_ordinary(gradients):
            self._route.store(index, gradients)
        else:
            self._store_each(index, kinds)

    def _store_each(self, index: int, kinds: bytes) -> None:
        """Stores the means of a bucket in which some gradient is missing, sparse or not contiguous."""
        parameters = self.layout.parameters[bucket := self.layout.buckets[index]]
        if set(kinds) == {_DENSE} and len(parameters) > 1:
            return self._route.store(index, list(map(_writable_gradient, parameters)))
        pieces = torch.split(self._route.mean(index), self.layout.lengths[bucket])
        for parameter, piece, kind in zip(parameters, pieces, kinds, strict=True):
            if kind == _NONE:
                # Optimizers skip a parameter that no worker has used.
                parameter.grad = None
            elif kind == _SPARSE:
                parameter.grad = _unflatten(piece, parameter).to(parameter).to_sparse(1)
            else:
                _writable_gradient(parameter).copy_(_unflatten(piece, parameter))

    def _begin(self) -> None:
        layout, route = self.layout, self._route
        loss, self._has_begun = None if route.loss is None else float(route.loss), True
        self._strategy.begin_in_place(
            layout.lengths, layout.dtypes, self.weight, self._examples, loss, route.residual
        )

    def _send(self, buckets: list[Bucket]) -> None:
        if buckets:
            if not self._has_begun:
                self._begin()
            self._strategy.send_in_place(buckets)

    def _last_buckets(self) -> list[Bucket]:
        sends_early, last = self.sent_buckets > 0, list[Bucket]()
        self._hand_over(len(self.layout.buckets))
        for buckets in self._route.take_rest():
            if sends_early and not self.layout.is_on_host:
                self._send(buckets)
            else:
                last += buckets
        if not self._has_begun:
            self._begin()
        return last

    def _hand_over(self, count: int) -> None:
        for index in range(self.sent_buckets, count):
            parameters = self.layout.parameters[self.layout.buckets[index]]
            is_whole = type(None) not in map(type, map(own_gradient, parameters))
            self._route.put(index, _buckets.gradients_of(parameters), may_overwrite=is_whole)
        self.sent_buckets = count


def _kinds(gradients: list[Any]) -> bytes:
    if type(None) in map(type, gradients) or any(map(is_sparse, gradients)):
        return bytes(_NONE if g is None else _SPARSE if g.is_sparse else _DENSE for g in gradients)
    return bytes([_DENSE]) * len(gradients)


def _are_ordinary(gradients: list[Tensor]) -> bool:
    """Whether gradients can be written as they are. Autograd may have saved one that has a graph."""
    are_contiguous = _buckets.is_ordinary(gradients[0]) and all(map(Tensor.is_contiguous, gradients))
    return are_contiguous and not any(map(_has_graph, gradients))


def _unflatten(flat: Tensor, parameter: Tensor) -> Tensor:
    elements = torch.view_as_complex(flat.float().clone().view(-1, 2)) if parameter.is_complex() else flat
    return elements.view(parameter.shape)


def _writable_gradient(parameter: Tensor) -> Tensor:
    if parameter.grad is None or not parameter.grad.is_contiguous() and 0 in parameter.grad.stride():
        parameter.grad = torch.empty_like(parameter)
    return parameter.grad.data
