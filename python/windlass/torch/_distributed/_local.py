"""Trains a DDP script outside sync: its gradients stay local, and its ranks push their updates."""

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import GradBucket
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ..._errors import note, refused, warn
from ..._runtime._connection import Connection
from ..._runtime._launcher import Launcher
from ..._state._progress import Loop
from ..._state._replica import Kind, Loss, Replica
from ..._state._variables import Variables
from ..._strategies import RankUpdates
from .. import _registry, _validation
from .._compat import is_in_join, set_reducer_group, uses_python_reducer
from .._steps import Closure
from .._trainers import calling_trainer
from .._transfer import future_for
from .._uncompiled import uncompiled_methods
from ._balancing import Balancing, is_movable
from ._ddp import DdpReplica, Wrapped, identity_of, is_sharded
from ._trainer import Trainer
from ._work import Waits, Work

_USE_SYNC = "use `--mode sync` without `--sync-every`"
_SET_ROUND = "set the steps of a round with `--sync-every`"


@uncompiled_methods
class _Alone(dist.ProcessGroup):
    """A group of one rank for DDP, which would otherwise wait in every step to find unused parameters."""

    def __init__(self) -> None:
        super().__init__(0, 1)  # type: ignore[call-arg]

    def allreduce(self, tensors: list[torch.Tensor], opts: Any = None) -> Work:  # type: ignore[override]
        done = Future[None]()
        done.set_result(None)
        return Work(done, tensors, "a local call", Waits(lambda _: None))

    broadcast = allreduce  # type: ignore[assignment]


class LocalTrainer(Trainer):
    """A rank outside sync.

    A training begins where DDP would first have averaged gradients, which all ranks reach together.
    """

    has_local_gradients = True

    def __init__(self, launcher: Launcher, timeout: timedelta) -> None:
        super().__init__(launcher, timeout, "updates")
        is_diloco = launcher.mode == "sync"
        self._flag = "`--mode diloco` or `--sync-every`" if is_diloco else f"`--mode {launcher.mode}`"
        self._models: list[Wrapped] = []
        self._strategy: RankUpdates | None = None
        self._loop: Loop | None = None
        # The models whose gradients DDP has handed over in this backward pass.
        self._active: list[Wrapped] = []
        # The script's collective calls as of the training's start and last step, and the steps that had any.
        self._calls_before = self._calls_at_step = self._coupled_steps = 0
        # The checksums of the weights before the script loaded others. It may load the old ones again.
        self._before_load: dict[str, str] | None = None
        self._alone = _Alone()
        self.loaders.may_balance = launcher.mode == "async"
        self._balancing = self.loaders.balancing = Balancing(self.link) if launcher.balances else None
        # The epochs of the latest backward pass and of the latest step, and whether the script has made a
        # collective call between two steps of one epoch.
        self._epoch: object = None
        self._stepped_epoch: object = None
        self._has_calls_in_epochs = False
        self._observe_ddp(self._keep_local, self._flag)

    def _unsupported(self, what: str) -> Exception:
        return refused(f"{what} cannot be used with {self._flag}", hint=_USE_SYNC)

    def _before_wrap(self, module: nn.Module) -> None:
        if self._models and self._owns(module):
            assert self._strategy is not None
            self._forget_undone_load()
            self._strategy.settle()
            # The next backward pass begins a new training, from the parameters that DDP is about to copy.
            self._models = []

    def _owns(self, module: nn.Module) -> bool:
        replica = self._strategy and self._strategy.replica
        return isinstance(replica, DdpReplica) and bool(replica.names_in(module))

    def _on_wrap(self, model: Wrapped, wrapper: nn.parallel.DistributedDataParallel) -> None:
        if not model.is_replicated:
            raise self._unsupported("DistributedDataParallel over a part of the model or of the ranks")
        if uses_python_reducer(wrapper):
            raise self._unsupported('optimize_ddp="python_reducer"')
        wrapper.broadcast_buffers = False
        set_reducer_group(wrapper, self._alone)

    def _keep_local(self, model: Wrapped, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        if model not in self._active:
            self._active.append(model)
        future, set_result = future_for([gradients := bucket.buffer()])
        set_result(gradients)
        return future

    def _after_backward(self) -> None:
        active, self._active = self._active, []
        if any((wrapper := model.wrapper()) is not None and is_in_join(wrapper) for model in active):
            raise self._unsupported("DDP's join() for uneven inputs")
        if any(model not in self._models for model in active):
            is_new = any(model in self.latest and model not in self._models for model in active)
            models = self.latest if is_new else self._models
            self._begin([*models, *(model for model in active if model not in models)])
            self._epoch = None
        elif self._strategy is not None and active:
            self._forget_undone_load()
            self._strategy.before_step()
        self._notice_epoch()

    def _notice_epoch(self) -> None:
        if self._balancing is not None:
            self._balancing.schedules.on_training()
        if self._strategy is None or (epoch := self.loaders.current) is None:
            return
        self._strategy.progress.has_shared_epoch &= not epoch.is_counted
        if epoch is self._epoch:
            return
        self._epoch = epoch
        # A trainer stops after its own number of batches.
        is_shared = is_movable(epoch.sampler, self.link.size) and calling_trainer() is None
        self._strategy.progress.has_shared_epoch = is_shared and not self._has_calls_in_epochs
        if is_shared and self._balancing is not None and self._strategy.claims is not None:
            self._balancing.begin_claims(epoch.sampler, self._strategy.claims)

    def _begin(self, models: list[Wrapped]) -> None:
        link = self.link
        if self._strategy is not None:
            self._strategy.abandon()
            warn(
                "rewrapped-model",
                "the script has wrapped a model in DDP again, so any outer optimizer starts over, and the "
                "summary covers only the steps from here on",
                hint="to keep them, wrap the model only once",
            )
        initial = identity_of(models) if link.rank == 0 else None
        replica = DdpReplica(models, link.client.parameters_min())
        variables = Variables(replica, "updates")
        frozen = set(replica.names_of(Kind.FROZEN))
        declared = [
            (n, shape, dtype, n in variables.statistics, n in frozen)
            for (n, shape), dtype in zip(variables.declared, variables.dtypes, strict=True)
        ]
        link.define_model(declared, f"starting to train a model with {variables.layout.size} parameters")
        connection = Connection(link.launcher, link.client, variables, "updates", None)
        self._models, self._before_load = models, None
        self._strategy = RankUpdates(connection, replica, link.barrier)
        self._strategy.has_trainer = calling_trainer() is not None
        if self._loop is not None:
            self._loop.steps_at_start = 0
            self._strategy.progress.enter_loop(self._loop)
        if link.launcher.mode == "fedavg":
            self._strategy.validate = _validation.in_eval_mode(_validation.registered(), replica.modules)
        if self._balancing is not None:
            self._strategy.check_schedules = self._balancing.schedules.finish
        self._strategy.start()
        connection.client.report_ready(initial)
        # With a stream, Accelerate has rank 0 load the batches of all ranks.
        self.loaders.are_shared = link.barrier("comparing loaders", self.loaders.current is None)
        self._calls_before, self._calls_at_step, self._coupled_steps = link.calls, link.calls, 0

    def load_state_dict(self, load: Callable[[], Any], module: nn.Module) -> Any:
        if self._strategy is not None and self._owns(module):
            self._before_load = self._before_load or self._checksums()
            self._strategy.weights_loaded()
        return load()

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        # A step needs no backward pass. Lightning takes such a step after it has averaged the weights.
        if self._strategy is not None:
            self._forget_undone_load()
            self._strategy.adopt_edits()
        return None

    def _checksums(self) -> dict[str, str]:
        assert self._strategy is not None
        return self._strategy.replica.checksums(self._strategy.replica.kinds())

    def _forget_undone_load(self) -> None:
        """A script may swap in other weights to evaluate them, such as a moving average."""
        before, self._before_load = self._before_load, None
        if self._strategy is not None and before is not None and before == self._checksums():
            self._strategy.has_loaded_weights = False

    def partitioned_length(self, loader: DataLoader[Any]) -> int | None:
        return None if self._balancing is None else self._balancing.length_of(loader.batch_sampler)

    def _check(self, optimizer: Optimizer) -> None:
        if any(map(is_sharded, _registry.parameters_of(optimizer))):
            raise self._unsupported("FSDP or tensor parallelism")
        if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
            raise self._unsupported("ZeroRedundancyOptimizer")
        if self._strategy is None:
            is_pipeline = "torch.distributed.pipelining" in sys.modules and not self.latest
            raise self._unsupported("pipeline parallelism") if is_pipeline else self._no_ddp()
        self._strategy.momenta[id(optimizer)] = _registry.momentum_of(optimizer)
        if self._balancing is not None:
            self._balancing.schedules.after_step(optimizer)

    def _no_ddp(self) -> Exception:
        return refused(
            f"{self._flag} requires a model that is trained through DistributedDataParallel",
            hint=f"wrap the model and call the wrapper, or {_USE_SYNC}",
        )

    def _step(self, examples: int, work: int, loss: Loss | None) -> None:
        assert self._strategy is not None
        if self.link.launcher.has_epoch_rounds and self.loaders.trained is None:
            raise refused(
                f"{self._flag} pushes after each epoch, but not every rank reads a DataLoader",
                hint=_SET_ROUND,
            )
        self._count_calls(self._strategy)
        self._strategy.work += work
        self._strategy.after_step(examples, loss)

    def _count_calls(self, strategy: RankUpdates) -> None:
        has_called, self._calls_at_step = self.link.calls > self._calls_at_step, self.link.calls
        self._coupled_steps += has_called
        if has_called and self._epoch is self._stepped_epoch:
            self._has_calls_in_epochs, strategy.progress.has_shared_epoch = True, False
            if self._balancing is not None:
                raise refused(
                    "`--balance` gives the ranks different numbers of steps, but the script makes collective "
                    "calls between its steps",
                    hint="make these calls after the loop over the batches, or remove the flag",
                )
        self._stepped_epoch = self._epoch

    def _end_epoch(self) -> None:
        if self._strategy is not None:
            self._forget_undone_load()
            self._strategy.count_epoch()
            # A script that takes one batch from each new iterator has no epochs.
            if (epoch := self.loaders.trained) is not None and epoch.is_at_last_batch:
                self._strategy.await_epoch()

    def _end_loop(self) -> None:
        if self._strategy is not None:
            self._strategy.after_batches()

    def rank_iterations(self, loop: Loop) -> Iterator[int]:
        self._loop = loop
        if self._strategy is not None:
            self._strategy.progress.enter_loop(loop)
        try:
            for iteration in super().rank_iterations(loop):
                if self._strategy is not None:
                    self._strategy.progress.begin_iteration(loop)
                yield iteration
                loop.iteration += 1
            self.await_epoch(is_last=True)
        except GeneratorExit:
            if self._strategy is not None:
                self._strategy.break_loop()
            raise
        finally:
            self._loop, loop.is_running = None, False

    def await_epoch(self, is_last: bool) -> None:
        if self._strategy is not None:
            self._forget_undone_load()
            self._strategy.await_epoch(is_last)

    def _on_unclear_epoch(self, problem: str) -> None:
        if self.link.launcher.has_epoch_rounds:
            warn(
                "unclear-epoch", f"{self._flag} synchronizes after each epoch, but {problem}", hint=_SET_ROUND
            )

    def _finish_model(self) -> Replica | None:
        if (strategy := self._strategy) is None:
            raise self._no_ddp()
        self._forget_undone_load()
        strategy.finish_after_script()
        if self.link.rank > 0:
            return None
        strategy.client.report_finished(strategy.progress.steps, self._coupled_steps, strategy.has_overlapped)
        if calls := self.link.calls - self._calls_before:
            note(
                f"the script and its libraries made {calls:,} collective calls, for which the workers waited "
                f"for each other before {self._coupled_steps:,} of {strategy.progress.steps:,} steps"
            )
        if isinstance(strategy.replica, DdpReplica) and not strategy.replica.has_its_parameters():
            warn(
                "overwritten-updates",
                "the script has replaced trained parameters, so model.safetensors lacks the other workers' "
                "last steps in those",
                hint="merge or convert the model in a separate script",
            )
        return strategy.replica
