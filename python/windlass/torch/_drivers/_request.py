"""Checks the arguments of `join`, and starts the training that they ask for."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ... import _session
from ..._errors import diagnostic, note, refused, warn
from ..._runtime import _partition
from ..._runtime._launcher import Launcher
from ..._session import session
from ..._state._conventions import conventions
from ..._strategies import Average, Gradients, choose
from .. import _compat, _privacy
from .._data._loader import PartitionedLoader
from .._exchange._average import AverageTraining
from .._exchange._gradients import GradientsTraining
from .._exchange._optim import server_equivalent
from .._exchange._training import Training
from .._islands._group import is_island
from .._model._replica import TorchReplica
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
    local: str | Sequence[str] = ()
    # As `Replica.skips_batches`.
    skips_batches: bool = True
    # Whether Windlass has guessed these arguments.
    is_automatic: bool = False


def start(
    request: Request, link: Launcher, replica: TorchReplica, loader: PartitionedLoader | None
) -> Training:
    """Joins the run, and returns the training."""
    _compat.warn_if_untested()
    replica.skips_batches = request.skips_batches
    _row_optim.configure(replica.table_modules, replica.state.optimizers())
    if link.rank == 0 and not link.is_evaluator:
        _note_sparse_embeddings(request.models)
    private = _privacy.wrappers_of([*request.optimizers, *replica.state.optimizers()])
    training = _start(request, link, replica, loader, bool(private))
    if link.is_federated and not request.is_automatic and replica.extra_parameters.keys() - replica.local:
        note(
            "the optimizer has parameters outside the model that was passed to join(); this run shares them, "
            "but in a study they stay at each site"
        )
    is_shared = link.size > 1 and not (link.is_private or private or is_island())
    if request.is_automatic and is_shared and not conventions.leaves_workers_apart:
        training.adapt()
    if private:
        training.privacy = _privacy.Privacy(link, private)
        if loader is not None and not loader.is_guessed:
            loader.prepare_privacy(training.privacy)
    else:
        training.strategy.take_unreported = training.steps.take_loaded
    return training


def check(request: Request) -> None:
    """Raises `Refused` if the arguments are invalid."""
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
    _check_tables(request)


def _check_tables(request: Request) -> None:
    has_tables = any(isinstance(m, TableModule) for model in request.models for m in model.modules())
    if (earlier := session.latest) is not None and (has_tables or earlier.replica.tables):
        raise refused(
            "a script with embedding tables can train only one model, with a single join()",
            hint="continue in the same training, or start a new run with `--init-from RUN`",
        )
    obstacles = [
        (request.overlap, "overlap=True", "remove it from join()"),
        (is_island(), "a worker that consists of several processes", "run one worker per process"),
    ]
    for applies, obstacle, hint in obstacles:
        if has_tables and applies:
            raise refused(f"embedding tables cannot be used with {obstacle}", hint=hint)


@diagnostic()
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


def _local_patterns(request: Request, link: Launcher, replica: TorchReplica) -> str | Sequence[str]:
    """Returns `local=`, and at a site also the parameters that were left out of `join`."""
    patterns = [request.local] if isinstance(request.local, str) else request.local
    if not link.is_site or request.is_automatic or not isinstance(patterns, Sequence):
        return request.local
    return [*patterns, *replica.extra_parameters]


def _start(
    request: Request,
    link: Launcher,
    replica: TorchReplica,
    loader: PartitionedLoader | None,
    is_private: bool,
) -> Training:
    optimizer, gradients_obstacle = server_equivalent(request.optimizers, replica.parameters())
    average_obstacle = "overlap=True sends gradients to the servers' optimizer" if request.overlap else None
    if is_island():
        gradients_obstacle = "the worker consists of several processes"
        if any(
            getattr(module, "sparse", None) is True for root in request.models for module in root.modules()
        ):
            average_obstacle = f"{gradients_obstacle}, and has sparse gradients"
    if is_private:
        average_obstacle = gradients_obstacle = "Opacus clips gradients and adds noise in optimizer.step()"
    share = choose(
        link,
        request.share,
        average_obstacle=average_obstacle,
        gradients_obstacle=gradients_obstacle,
        overlap_obstacle="the model has embedding tables" if replica.proxy_owners else None,
        prefers_gradients=request.overlap or bool(replica.table_modules),
    )
    if request.overlap and share != "gradients":
        warn(
            "ignored-argument",
            f'overlap=True has no effect with share="{share}"',
            hint="remove it from join()",
        )
    total, _ = _partition.training_shard()
    strategy = _session.begin(
        replica,
        share,
        examples=total if loader is None else loader.total_examples(),
        evaluate=request.evaluate,
        validate=request.validate,
        optimizer=optimizer if share == "gradients" else None,
        resume=request.resume,
        local=_local_patterns(request, link, replica),
    )
    if isinstance(strategy, Average) and not is_island():
        return AverageTraining(strategy, replica)
    if isinstance(strategy, Gradients):
        return GradientsTraining(strategy, replica, request.optimizers[0], request.overlap)
    return Training(strategy, replica)
