"""Averages the gradients of a sharded model with those of the other workers, one bucket at a time."""

import contextlib
import itertools
import operator
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from ..._errors import refused
from ..._runtime._island import Island
from ..._state._devices import is_dtensor
from ..._state._replica import Loss
from ..._strategies import Average
from .. import _buckets, _compat
from .._exchange._flat import GradientLayout, GradientStates
from .._exchange._in_place import Exchange
from .._exchange._routes import route_for
from .._exchange._training import Training
from ._average import IslandAverage
from ._replica import IslandReplica
from ._shards import Shards

# The leader's device holds at most this many whole buckets that wait to be copied to the host.
_QUEUED_MAX = 4


class ShardedAverage(IslandAverage):
    """All processes gather a bucket once FSDP2 has reduced it, and get their shards of its mean afterward."""

    def __init__(self, island: Island, replica: IslandReplica) -> None:
        super().__init__(island, replica)
        # The gradients of each selection of parameters, by its names, each on a line.
        self._selections: dict[str, _Gradients] = {}
        self._lines, self._hooked_parameters = "", set[int]()
        self._backward: _Backward | None = None
        self._exchange: _ShardedExchange | None = None
        # Whether FSDP2 has reduced each gradient only once in every backward pass so far.
        self._are_final = True

    def _selection(self, lines: str) -> "_Gradients":
        if lines not in self._selections:
            named = dict(zip(names := lines.splitlines(), self._replica.tensors_named(names), strict=True))
            self._selections[lines] = _Gradients(self._replica.in_order_of_reduction(named))
        return self._selections[lines]

    def _begin(self, leading: Training, lines: str, loss: Loss | None) -> "_ShardedExchange":
        strategy, gradients = leading.strategy, self._selection(lines)
        assert isinstance(strategy, Average)
        if self._route is None or lines != self._lines:
            self._lines, self._route = lines, route_for(gradients.layout(), strategy)

        def gather(index: int) -> Tensor:
            self._island.tell(self._gather, lines, index)
            return gradients.gather(index)

        def scatter(index: int, kinds: bytes, mean: Tensor) -> None:
            self._island.tell(self._scatter, lines, index, kinds.hex())
            gradients.scatter(index, kinds, mean)

        exchange = _ShardedExchange(strategy, self._route, 1, leading.steps.take_examples(), loss)
        exchange.parameters, exchange.gather, exchange.scatter = gradients.parameters, gather, scatter
        return exchange

    def _gather(self, lines: str, index: int) -> None:
        self._selection(lines).gather(index)

    def _scatter(self, lines: str, index: int, kinds: str) -> None:
        self._selection(lines).scatter(index, bytes.fromhex(kinds), None)

    @contextlib.contextmanager
    def backward(
        self,
        named: dict[str, Tensor],
        wrappers: Iterable[DistributedDataParallel],
        leader: tuple[Training, Loss | None] | None,
        overlaps: bool,
    ) -> Iterator[None]:
        gradients = self._selection(lines := "\n".join(named))
        if not (self._are_final and gradients.are_sharded):
            yield
            return
        self._hook_ends(gradients)

        def send(index: int) -> None:
            if leader is None:
                gradients.gather(index)
            else:
                self._exchange = self._exchange or self._begin(leader[0], lines, leader[1])
                self._exchange.send_gathered(gradients.gather)

        self._backward = backward = _Backward(gradients, send if overlaps else None)
        try:
            yield
        finally:
            self._backward = None
        self._are_final = (changed := backward.changed()) is None
        if changed is not None and overlaps:
            raise refused(
                f"the gradient of {changed} changed during backward() after it had been sent",
                hint="pass `--no-overlap`, which sends the gradients after the backward pass",
            )

    def _hook_ends(self, gradients: "_Gradients") -> None:
        """FSDP2 reduces its modules from the last to the first, but their parameters in the usual order."""
        for bucket in gradients.shards.buckets:
            ends: tuple[Any, Any] = gradients.parameters[bucket.start], gradients.parameters[bucket.stop - 1]
            for parameter in (end for end in ends if id(end) not in self._hooked_parameters):
                self._hooked_parameters.add(id(parameter))
                parameter.register_post_accumulate_grad_hook(self._on_end)

    def _on_end(self, _: Tensor) -> None:
        if self._backward is not None:
            self._backward.advance()

    def finish(self, leading: Training, named: dict[str, Tensor], loss: Loss | None) -> None:
        exchange, self._exchange = self._exchange, None
        leading.strategy.has_overlapped |= exchange is not None
        (exchange or self._begin(leading, "\n".join(named), loss)).finish(self._replica.state.optimizers())


def sharded_states(parameters: Iterable[Tensor]) -> GradientStates:
    """FSDP2 accumulates into a gradient's shard, which leaves the version of the DTensor as it is."""
    gradients = list(map(_buckets.own_gradient, parameters))
    return GradientStates(gradients, _compat.versions_of(_compat.local_parts(gradients)))


class _Gradients:
    """The gradients of some parameters, in the order and the buckets of a `GradientLayout`."""

    def __init__(self, named: dict[str, Tensor]) -> None:
        self.names, self.parameters = list(named)[::-1], list(named.values())[::-1]
        self.shards, self.are_sharded = Shards(self.parameters), all(map(is_dtensor, self.parameters))

    def layout(self) -> GradientLayout:
        """Returns that of the whole gradients."""
        outlines = (outline.detach().requires_grad_() for outline in self.shards.outlines[::-1])
        return GradientLayout(dict(zip(self.names[::-1], outlines, strict=True)))

    def gather(self, index: int) -> Tensor:
        """Like `Shards.gather`."""
        return self.shards.gather(index, _buckets.gradients_of(self.parameters[self.shards.buckets[index]]))

    def scatter(self, index: int, kinds: bytes, mean: Tensor | None) -> None:
        """Like `Shards.scatter`. A parameter whose byte is zero has no gradient on any worker."""
        parameters = self.parameters[self.shards.buckets[index]]
        gradients: list[Any] = list(map(_buckets.own_gradient, parameters))
        if type(None) in map(type, gradients) or any(map(operator.attrgetter("is_sparse"), gradients)):
            for position, (parameter, own) in enumerate(zip(parameters, gradients, strict=True)):
                if own is None or own.is_sparse:
                    gradients[position] = torch.empty_like(parameter)
                    parameter.grad = gradients[position] if kinds[position] else None
        self.shards.scatter(index, gradients, mean)


class _Backward:
    """The buckets that one backward pass has completed so far."""

    def __init__(self, gradients: _Gradients, send: Callable[[int], None] | None) -> None:
        self._gradients, self._send = gradients, send
        self._before = sharded_states(gradients.parameters)
        self._complete, self._final = 0, GradientStates([], [])

    def advance(self) -> None:
        """Sends the buckets that no longer wait for any gradient."""
        for bucket in self._gradients.shards.buckets[self._complete :]:
            if not all(
                self._before.part(bucket).changes(now := sharded_states(self._gradients.parameters[bucket]))
            ):
                return
            self._final.gradients.extend(now.gradients)
            self._final.versions.extend(now.versions)
            self._complete += 1
            if self._send is not None:
                self._send(self._complete - 1)

    def changed(self) -> str | None:
        """Returns a parameter whose gradient was not final when its bucket seemed complete."""
        changes = self._final.changes(sharded_states(self._gradients.parameters))
        return next(itertools.compress(self._gradients.names, changes), None)


class _ShardedExchange(Exchange):
    """An exchange whose layout only outlines the parameters."""

    parameters: list[Tensor]
    # These have all processes call the methods of `_Gradients`.
    gather: Callable[[int], Tensor]
    scatter: Callable[[int, bytes, Tensor], None]

    def send_gathered(self, gather: Callable[[int], Tensor]) -> None:
        """Gathers the next bucket, and starts to exchange it."""
        if self.sent_buckets % _QUEUED_MAX == _QUEUED_MAX - 1:
            for buckets in self._route.take_rest():
                self._send(buckets)
        outlines, flat = (
            self.layout.parameters[self.layout.buckets[self.sent_buckets]],
            gather(self.sent_buckets),
        )
        self.send_instead(
            [flat.view(outlines[0].shape)] if len(outlines) == 1 else _compat.unflattened(flat, outlines)
        )

    def _hand_over(self, count: int) -> None:
        while self.sent_buckets < count:
            self.send_gathered(self.gather)

    def _gradients(self) -> list[Any]:
        return list(map(_buckets.own_gradient, self.parameters))

    def _store(self, index: int, gradients: list[Any], own: bytes, kinds: bytes) -> None:
        mean, first = self._route.mean(index), self.layout.parameters[self.layout.buckets[index].start]
        self.scatter(
            index,
            kinds,
            torch.view_as_complex(mean.float().clone().view(-1, 2)) if first.is_complex() else mean,
        )
