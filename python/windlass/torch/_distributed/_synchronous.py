"""Follows a script in sync, where its own collectives combine the ranks' work."""

import math
import time
from collections import deque
from datetime import timedelta

import torch
from torch.distributed import GradBucket
from torch.optim import Optimizer

from ..._errors import refused
from ..._runtime import _agreement
from ..._runtime._connection import restarting
from ..._runtime._launcher import Launcher
from ..._state._replica import Identity, Loss, Replica
from ..._windlass import Residuals
from .. import _registry
from .._transfer import Download
from ._backend import ProcessGroup
from ._ddp import DdpReplica, Wrapped, identity_of
from ._trainer import Trainer
from ._work import torch_future

_CODECS = "`--push-codec` or `--pull-codec`"


class SynchronousTrainer(Trainer):
    """A rank in sync. It reports the steps, and applies the run's codecs to the gradients of DDP."""

    def __init__(self, launcher: Launcher, timeout: timedelta) -> None:
        super().__init__(launcher, timeout, "average")
        self._client, self._is_compressed = restarting(self.link.client, launcher), launcher.is_compressed
        self._trained: list[Wrapped] = []
        # For each bucket, by the id of its first parameter: all its parameters, and its codec state.
        self._residuals: dict[int, tuple[list[int], Residuals]] = {}
        self._has_compressed = False
        self._losses = deque[Download]()
        self._initial: Identity | None = None
        self._is_ready = False
        self._observe_ddp(self._average if self._is_compressed else None, _CODECS)

    def _on_wrap(self, model: Wrapped, wrapper: torch.nn.parallel.DistributedDataParallel) -> None:
        self._residuals.clear()

    def _before_first_backward(self) -> None:
        # As in the other modes, the clock starts between the first gradient and its exchange.
        self._initial = identity_of(self.latest) if self.link.rank == 0 else None
        self.link.before_next_call = self._report_ready
        self.link.isolation.is_training = True

    def _report_ready(self) -> None:
        if not self._is_ready:
            self._is_ready = True
            self._client.report_ready(self._initial)

    def _average(self, model: Wrapped, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        wrapper, parameters = model.wrapper(), bucket.parameters()
        assert wrapper is not None and isinstance(wrapper.process_group, ProcessGroup)
        ids = [id(parameter) for parameter in parameters]
        # DDP rearranges its buckets after the first step.
        if ids[0] not in self._residuals or self._residuals[ids[0]][0] != ids:
            self._residuals[ids[0]] = ids, self._client.new_residuals()
        sizes = [parameter.numel() * (1 + parameter.is_complex()) for parameter in parameters]
        task = wrapper.process_group.average_gradients(bucket.buffer(), sizes, self._residuals[ids[0]][1])
        self._has_compressed, self.link.waits.last_future = True, time.monotonic()
        return torch_future(task, bucket.buffer())

    def _check(self, optimizer: Optimizer) -> None:
        parameters = _registry.parameters_of(optimizer)
        self.link.isolation.on_step(parameters)
        if self._trained is not self.latest:
            own = set(map(id, parameters))
            if any(own & model.trained for model in self.latest):
                self._trained = self.latest
        if self._is_compressed and not self.latest:
            raise _codecs_unused()

    def _step(self, examples: int, work: int, loss: Loss | None) -> None:
        self._report_ready()
        if isinstance(loss, torch.Tensor):
            # A step reports an earlier step's loss, or none, instead of waiting for the GPU.
            self._losses.append(Download([loss]))
            loss = float(self._losses.popleft().wait()[0]) if self._losses[0].is_done() else None
        self._client.report_step(work, math.nan if loss is None else loss, self.link.rank == 0)

    def _finish_model(self) -> Replica | None:
        if self._is_compressed and not self._has_compressed:
            raise _codecs_unused()
        self.link.isolation.record()
        _agreement.compare(self.link.launcher)
        self._client.finish_training(0)
        has_model = self._trained and all(model.is_replicated for model in self._trained)
        return DdpReplica(self._trained) if has_model and self.link.rank == 0 else None


def _codecs_unused() -> Exception:
    return refused(
        f"{_CODECS} applies only to the gradients of DistributedDataParallel, and the script has none",
        hint="remove the flag; the collectives of FSDP and of pipelines are always exact",
    )
