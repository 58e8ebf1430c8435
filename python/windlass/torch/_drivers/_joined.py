"""The driver of a script that calls `windlass.torch.join`."""

import dataclasses
from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ... import _session
from ..._errors import note, refused, warn
from ..._runtime import _partition
from ..._runtime._launcher import Launcher, launcher
from ..._session import session
from ..._strategies import Average, Gradients, choose
from .. import _compat, _privacy
from .._data._loader import PartitionedLoader
from .._data._order import Division
from .._exchange import _group
from .._exchange._average import AverageTraining
from .._exchange._gradients import GradientsTraining
from .._exchange._optim import server_equivalent
from .._exchange._schedules import ScheduleCheck
from .._exchange._training import Training
from .._model._replica import TorchReplica
from .._observer import TorchDriver
from .._steps import Closure, loss_of
from .._tables import _row_optim
from .._tables._table_module import TableModule

# A sparse embedding with this many elements is much faster as a table.
_LARGE_EMBEDDING = 1_000_000


@dataclasses.dataclass
class Request:
    """The arguments of `join`."""

    models: list[nn.Module]
    optimizers: list[Optimizer]
    loader: Any = None
    share: str = "auto"
    buffers: str = "mean"
    evaluate: Callable[[], Any] | None = None
    validate: Callable[[], Any] | None = None
    schedulers: list[Any] = dataclasses.field(default_factory=list)
    overlap: bool = False
    partition: bool = True
    resume: bool = True
    labels: Any = None


class Joined(TorchDriver):
    """Passes PyTorch's events on to the training that it has begun."""

    _training: Training | None = None
    # Whether this process belongs to a `torchrun` job that acts as one worker.
    _has_local_group = False

    @property
    def training(self) -> Training | None:
        return None if self._training is None or self._training.strategy.is_finished else self._training

    def begin(self, request: Request) -> PartitionedLoader | None:
        """Begins a training, and returns its loader."""
        _check(request)
        _check_tables(request)
        self._has_local_group = _group.has_peers()
        if _group.is_follower():
            is_federated = _group.introduce()
            self.follower = _group.Follower(
                TorchReplica(request.models, request.optimizers, request.buffers), request.optimizers
            )
            return _partitioned(request, is_federated)
        link = launcher()
        assert link is not None
        _compat.warn_if_untested()
        if _group.has_peers():
            _group.introduce(link.is_evaluator, link.is_federated)
        replica = TorchReplica(
            request.models, request.optimizers, request.buffers, request.schedulers, link.is_released_format
        )
        _row_optim.configure(replica.table_modules, replica.state.optimizers())
        if link.rank == 0 and not link.is_evaluator:
            _note_sparse_embeddings(request.models)
            _warn_about_extra_state(request.models)
        loader = _partitioned(request, link.is_federated)
        private = _privacy.wrappers_of([*request.optimizers, *replica.state.optimizers()])
        training = _start(request, link, replica, loader, bool(private))
        if private:
            training.privacy = _privacy.Privacy(link, private)
            if loader is not None and not loader.is_guessed:
                loader.prepare_privacy(training.privacy)
        if loader is not None:
            loader.count_fillers(training)
        if loader is not None and loader.division is not Division.OWN and link.size > 1:
            training.schedule_check = ScheduleCheck.for_loader(loader.original, request.optimizers)
        if _group.has_peers():
            training.leader = _group.Leader(training.strategy, replica)
            training.leader.synchronize()
        self._training = training
        return loader

    def finish_training(self) -> None:
        if self.follower is not None:
            follower, self.follower = self.follower, None
            follower.finish()
        elif self.training is not None:
            self.training.finish()

    def deactivate(self) -> None:
        self.finish_training()

    def check_call(self, function: str) -> None:
        if self._has_local_group:
            raise refused(
                f"windlass.{function}() cannot be used in a worker that consists of several processes",
                hint="use range() and torch.distributed instead",
            )

    def backward(self, run_backward: Callable[[], None], roots: Any) -> None:
        self.join_if_ready()
        if (training := self.training) is None:
            return run_backward()
        training.backward(run_backward, roots, loss_of(roots))
        training.manual_update_check.on_backward()

    def load_state_dict(self, load: Callable[[], Any], module: nn.Module) -> Any:
        result, training = load(), self.training
        if training is not None and (names := training.replica.names_in(module, result.missing_keys)):
            training.on_load(names)
        return result

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        if (training := self.training) is None or not training.nested_steps:
            self.join_if_ready()
            if (training := self.training) is None or not training.trains(optimizer):
                return None
            closure = training.before_step(optimizer, closure)
        training.nested_steps += 1
        return closure

    def after_step(self, optimizer: Optimizer) -> None:
        if (training := self.training) is not None and training.nested_steps:
            training.nested_steps -= 1
            if not training.nested_steps:
                training.after_step(optimizer)


def _partitioned(request: Request, is_federated: bool) -> PartitionedLoader | None:
    if request.loader is None or isinstance(request.loader, PartitionedLoader):
        return request.loader
    return PartitionedLoader(request.loader, request.partition, request.labels, is_federated)


def _check(request: Request) -> None:
    if request.buffers not in ("mean", "own"):
        raise refused(f"join() got buffers={request.buffers!r}", hint='use "mean" or "own"')
    if not all(isinstance(model, nn.Module) for model in request.models):
        raise refused("the first argument of join() is not a module", hint="pass one, or a list of them")
    if not request.optimizers or not all(isinstance(o, Optimizer) for o in request.optimizers):
        raise refused("the second argument of join() is not an optimizer", hint="pass one, or a list of them")
    has_statistics = any(b.is_floating_point() for model in request.models for b in model.buffers())
    if request.evaluate is not None and request.buffers == "own" and has_statistics:
        raise refused(
            'evaluate= needs the model\'s buffers, but buffers="own" keeps them on the workers',
            hint='remove either buffers="own" or evaluate= from join()',
        )


def _check_tables(request: Request) -> None:
    has_tables = any(isinstance(m, TableModule) for model in request.models for m in model.modules())
    if (earlier := session.latest) is not None and (has_tables or earlier.replica.tables):
        raise refused(
            "a script with embedding tables can train only one model, with a single join()",
            hint="continue in the same training, or start a new run with `--init-from RUN`",
        )
    obstacles = [
        (request.overlap, "overlap=True", "remove it from join()"),
        (_group.has_peers(), "a worker that consists of several processes", "run one worker per process"),
    ]
    for applies, obstacle, hint in obstacles:
        if has_tables and applies:
            raise refused(f"embedding tables cannot be used with {obstacle}", hint=hint)


def _warn_about_extra_state(models: list[nn.Module]) -> None:
    for module in (module for model in models for module in model.modules()):
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            warn(
                f"the extra state of {type(module).__name__} is neither synchronized nor restored after a "
                "restart",
                hint="keep whatever training changes in buffers",
            )


def _note_sparse_embeddings(models: list[nn.Module]) -> None:
    for module in (module for model in models for module in model.modules()):
        if not isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
            continue
        if module.sparse and module.weight.requires_grad and module.weight.numel() >= _LARGE_EMBEDDING:
            kind = "Embedding" if isinstance(module, nn.Embedding) else "EmbeddingBag"
            note(
                f"every step sends all {len(module.weight):,} rows of nn.{kind}(sparse=True); "
                f"windlass.torch.{kind} sends only the rows that a batch uses"
            )


def _start(
    request: Request,
    link: Launcher,
    replica: TorchReplica,
    loader: PartitionedLoader | None,
    is_private: bool,
) -> Training:
    optimizer, gradients_obstacle = server_equivalent(
        request.optimizers, replica.parameters(), link.is_released_format
    )
    average_obstacle = "overlap=True sends gradients to the servers' optimizer" if request.overlap else None
    if _group.has_peers():
        average_obstacle = gradients_obstacle = "the worker consists of several processes"
    if is_private:
        average_obstacle = gradients_obstacle = "Opacus clips gradients and adds noise in optimizer.step()"
    share = choose(
        link, request.share, average_obstacle=average_obstacle, gradients_obstacle=gradients_obstacle
    )
    if request.overlap and share != "gradients":
        warn(f'overlap=True has no effect with share="{share}"', hint="remove it from join()")
    total, _ = _partition.training_shard()
    strategy = _session.begin(
        replica,
        share,
        examples=total if loader is None else loader.total_examples(),
        evaluate=request.evaluate,
        validate=request.validate,
        optimizer=optimizer if share == "gradients" else None,
        resume=request.resume,
    )
    if isinstance(strategy, Average):
        return AverageTraining(strategy, replica)
    if isinstance(strategy, Gradients):
        return GradientsTraining(strategy, replica, request.optimizers[0], request.overlap)
    return Training(strategy, replica)
