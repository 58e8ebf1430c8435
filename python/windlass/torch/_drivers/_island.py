"""Begins and ends the training of a worker that consists of several processes."""

import atexit
import dataclasses
import os
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from ..._errors import refused
from ..._runtime import _exit, _island
from ..._runtime._island import Island
from ..._runtime._launcher import launcher, processes_per_worker, rank, socket_directory
from ..._runtime._torchrun import is_inside_torchrun
from ..._state import _random
from ..._state._conventions import conventions
from .. import _patches, _privacy, _registry
from .._compat import COMPILED_PREFIX
from .._islands import _group
from .._islands._loader import IslandLoader
from .._islands._replica import IslandReplica
from .._islands._training import IslandTraining
from .._observer import driver
from ._request import Request, start


def begin(request: Request) -> tuple[IslandTraining, IslandLoader | None]:
    """Joins the run. All processes of the island call this."""
    if any(type(optimizer).__name__ == "ZeroRedundancyOptimizer" for optimizer in request.optimizers):
        raise refused(
            "ZeroRedundancyOptimizer cannot be used among the processes of a worker",
            hint="use fully_shard(), which also shards the optimizer's state",
        )
    is_first = _island.current is None
    island = _island.current = _island.current or _connect(request)
    link: Any = launcher() if island.is_leader else None
    vars(conventions).update(island.run_on_leader("joining the run", lambda: vars(conventions)))
    # Under `-- torchrun`, names keep DDP's prefix, and the leader evaluates alone, as in earlier releases.
    is_launched = processes_per_worker() is not None or _group.is_implied and not is_inside_torchrun()
    models = list(map(_without_ddp, request.models)) if is_launched else request.models
    replica = IslandReplica(island, models, request.optimizers, request.buffers, request.schedulers)
    shapes = [(name, like.shape) for name, like in replica.outline().items()]
    island.combine("comparing models", shapes, _check_equal)
    replica.copy_from_leader()
    if is_launched or replica.is_sharded or request.is_automatic:
        request = _Evaluation(island, request).for_leader()
    loader = request.loader
    if loader is not None and not isinstance(loader, IslandLoader):
        loader = IslandLoader(loader, request.partition, request.labels)
    if loader is not None:
        loader.compare_datasets(island)
    training = IslandTraining(island, replica)

    def lead() -> tuple[bool, bool]:
        training.leading = start(request, link, replica, loader)
        return training.leading.averages, link.is_private

    training.averages, is_private = island.run_on_leader("joining the run", lead)
    if loader is not None:
        loader.count_fillers(training)
    if not island.is_leader:
        _seed_follower(island.index, is_private and is_first)
    if is_first:
        _watch_end(island)
    return training, loader


def _connect(request: Request) -> Island:
    device = _registry.parameters_of(request.optimizers[0])[0].device

    def broadcast(number: int) -> int:
        return int(_group.leaders(torch.tensor([number], device=device)))

    return Island(_group.index(), _group.size(), socket_directory(), broadcast)


def _without_ddp(model: nn.Module) -> nn.Module:
    inner = getattr(model, COMPILED_PREFIX.removesuffix("."), model)
    return inner.module if isinstance(inner, nn.parallel.DistributedDataParallel) else model


def _check_equal(models: list[Any]) -> None:
    if any(model != models[0] for model in models):
        raise refused(
            "the processes of a worker have different models",
            hint="build the same one in each, or run one worker per GPU, in place of torchrun",
        )


def _seed_follower(index: int, is_private: bool) -> None:
    if is_private:
        _random.make_unseeded_secret()
    if _privacy.wrappers_of(_registry.optimizers()):
        _random.make_secret(["torch"])
    _random.reseed(rank(), index, *_random.draw_seeds())


class _Evaluation:
    """The `evaluate=` and `validate=` of all processes, since a forward pass may be a collective call."""

    def __init__(self, island: Island, request: Request) -> None:
        self._island, self._request = island, request
        island.expose(self)

    def for_leader(self) -> Request:
        """Returns the request with functions that involve the followers, and return the leader's result."""
        return dataclasses.replace(
            self._request, evaluate=self._all("evaluate"), validate=self._all("validate")
        )

    def _all(self, name: str) -> Callable[[], Any] | None:
        return getattr(self._request, name) and (lambda: self._island.call(self._run, name)[0])

    def _run(self, name: str) -> Any:
        function = getattr(self._request, name)
        with _random.preserved():
            result = None if function is None else function()
        return result if self._island.is_leader else None


def _watch_end(island: Island) -> None:
    """Finishes a training that the script has not, while its process group still exists."""
    process = os.getpid()

    def finish() -> None:
        if isinstance(training := driver().training, IslandTraining):
            training.finish(has_script_ended=True)

    def on_destroy(destroy: Callable[..., None], group: Any = None) -> None:
        # A script may destroy its group in a `finally` block, while the other processes still train.
        is_failing = _exit.failure is not None or not isinstance(sys.exception(), SystemExit | None)
        if group in (None, dist.group.WORLD) and not is_failing:
            finish()
        destroy(group)

    def on_exit() -> None:
        if os.getpid() != process:
            return
        if _exit.failure is None:
            try:
                return finish()
            except Exception as error:
                _exit.failure = str(error)
                print(f"error: {error}", file=sys.stderr)
        island.before_failing(_exit.failure)

    if not island.is_leader:
        _exit.install_hooks()
    _patches.DESTROY_PROCESS_GROUP.install(on_destroy)
    # This runs before the handler with which the leader leaves the run.
    atexit.register(on_exit)
