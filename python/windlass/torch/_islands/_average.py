"""Averages an island's gradients with those of the other workers, starting during the backward pass.

The leader sends a bucket once DDP has reduced its gradients within the island. When all means have
arrived, it passes them on to the other processes.
"""

import contextlib
import itertools
import operator
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed import GradBucket
from torch.nn.parallel import DistributedDataParallel

from ..._runtime._island import Island
from ..._state._replica import Loss
from ..._strategies import Average
from .._buckets import own_gradient
from .._exchange._early import ELEMENTS_MIN
from .._exchange._flat import GradientLayout
from .._exchange._in_place import Exchange
from .._exchange._routes import Route, route_for
from .._exchange._training import Training
from .._transfer import Producers
from .._uncompiled import uncompiled
from . import _group
from ._replica import IslandReplica


class IslandAverage:
    """One process's part in the exchanges of an island in sync."""

    def __init__(self, island: Island, replica: IslandReplica) -> None:
        self._island, self._replica = island, replica
        # The parameters of the latest exchange, and on the leader the route of their gradients.
        self._named: dict[str, Tensor] = {}
        self._route: Route | None = None
        self._hooked = weakref.WeakSet[Any]()
        self._early: _EarlyBuckets | None = None
        self._is_overlapping = False
        island.expose(self)

    def _route_for(self, strategy: Average, named: dict[str, Tensor]) -> Route:
        if self._route is None or named is not self._named:
            self._named, self._route = named, route_for(GradientLayout(named), strategy)
        return self._route

    def allows_overlap(self, leading: Training) -> bool:
        """Whether the leader may send gradients early in its next backward pass."""
        strategy = leading.strategy
        is_large = self._route is not None and self._route.layout.elements > ELEMENTS_MIN
        return (
            isinstance(strategy, Average) and is_large and strategy.launcher.overlaps and not strategy.is_over
        )

    @contextlib.contextmanager
    def backward(
        self,
        named: dict[str, Tensor],
        wrappers: Iterable[DistributedDataParallel],
        leader: tuple[Training, Loss | None] | None,
        overlaps: bool,
    ) -> Iterator[None]:
        """Surrounds a backward pass that reduces these gradients. The leader passes its training and loss."""
        if leader is not None and overlaps:
            leading, loss = leader
            strategy = leading.strategy
            assert isinstance(strategy, Average)
            for wrapper in (wrapper for wrapper in wrappers if wrapper not in self._hooked):
                self._hook(wrapper)
            if isinstance(loss, Tensor):
                Producers(loss).mark_ready()
            route = self._route_for(strategy, named)
            self._early = _EarlyBuckets(
                route.layout, named, lambda: Exchange(strategy, route, 1, leading.steps.take_examples(), loss)
            )
        self._is_overlapping = overlaps
        try:
            yield
        finally:
            self._is_overlapping = False

    def _hook(self, wrapper: DistributedDataParallel) -> None:
        """Does what DDP does without a hook, which the other processes therefore do not need."""
        group = wrapper.process_group

        def reduce(state: None, bucket: GradBucket) -> torch.futures.Future[Tensor]:
            def offer(done: torch.futures.Future[Any]) -> Any:
                done.value()
                self._on_bucket(bucket)
                return bucket.buffer()

            work = group.allreduce([bucket.buffer().mul_(1 / group.size())])
            return work.get_future().then(offer)

        self._hooked.add(wrapper)
        # If the script has its own hook, the exchange follows the backward pass.
        with contextlib.suppress(RuntimeError):
            wrapper.register_comm_hook(None, uncompiled(reduce))

    def _on_bucket(self, bucket: GradBucket) -> None:
        if self._is_overlapping and self._early is not None and not bucket.buffer().is_sparse:
            self._early.offer(bucket.parameters(), bucket.gradients())

    def finish(self, leading: Training, named: dict[str, Tensor], loss: Loss | None) -> None:
        """On the leader, gives all processes the mean of these gradients."""
        strategy, replica = leading.strategy, self._replica
        assert isinstance(strategy, Average)
        route, early, self._early = self._route_for(strategy, named), self._early, None
        exchange = None if early is None else early.exchange
        strategy.has_overlapped |= exchange is not None
        exchange = exchange or Exchange(strategy, route, 1, leading.steps.take_examples(), loss)
        exchange.finish(replica.state.optimizers())
        present = map(operator.is_not, map(own_gradient, named.values()), itertools.repeat(None))
        self._island.tell(self._share_means, names := "\n".join(itertools.compress(named, present)))
        self._share_means(names)

    def _share_means(self, names: str) -> None:
        parameters = self._replica.tensors_named(names.splitlines())
        if type(None) in map(type, map(own_gradient, parameters)):
            for parameter in (parameter for parameter in parameters if parameter.grad is None):
                parameter.grad = torch.empty_like(parameter)
        gradients: list[Any] = list(map(own_gradient, parameters))
        _group.broadcast_each(gradients)


class _EarlyBuckets:
    """The reduced gradients of one backward pass, which arrive in any order and on any thread."""

    def __init__(
        self, layout: GradientLayout, named: dict[str, Tensor], begin: Callable[[], Exchange]
    ) -> None:
        self._buckets, self._begin, self._lock = layout.buckets, begin, threading.Lock()
        self._ids = list(map(id, map(named.__getitem__, layout.names)))
        self._reduced: dict[int, Tensor] = {}
        self.exchange: Exchange | None = None

    def offer(self, parameters: Sequence[Tensor], gradients: Sequence[Tensor]) -> None:
        """Sends the buckets that no longer wait for any gradient."""
        with self._lock:
            Producers(gradients[0]).mark_ready()
            self._reduced.update(zip(map(id, parameters), gradients, strict=True))
            for bucket in self._buckets[0 if self.exchange is None else self.exchange.sent_buckets :]:
                if not all(map(self._reduced.__contains__, self._ids[bucket])):
                    break
                self.exchange = self.exchange or self._begin()
                self.exchange.send_instead(list(map(self._reduced.pop, self._ids[bucket])))
