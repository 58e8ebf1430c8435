"""Joins the run on behalf of a script that does not mention Windlass, for `python -m windlass`."""

import gc
import os
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from ..._errors import refused, warn
from ..._runtime import _files, _torchrun
from ..._runtime._launcher import launcher, worker_settings, world_size
from ..._session import session
from .. import _compat, _pace, _patches, _registry, _validation
from .._data._loader import PartitionedLoader
from .._data._order import Division, has_indices, length_of, sampler_of
from .._exchange import _scheduler_steps
from .._exchange._events import TrainingEvents
from .._exchange._shown_loss import remember_unscaled
from .._exchange._training import Training
from .._islands import _group, _sampling
from .._islands._group import is_island
from .._islands._loader import IslandLoader
from .._islands._training import IslandTraining
from .._trainers import TrainerAdapter, calling_trainer, is_called_by_accelerate
from ._joined import Joined
from ._request import Request

# The attribute of a DataLoader that holds its partitioned counterpart.
_ATTRIBUTE = "_windlass"


class Automatic(Joined):
    """A driver that guesses the arguments of `join`, until the script calls it or opens a process group."""

    def __init__(self) -> None:
        # The optimizers that have been considered for a training.
        self._seen: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # Whether the script has been given the length of a partitioned loader.
        self.has_guessed_length = False
        # The loaders that are yielding all of their data because the model is in evaluation mode.
        self._evaluating: list[PartitionedLoader] = []
        # Whether one of them has yielded a batch since the last step, and whether one had before that step.
        self._has_new_batch = self._had_new_batch = False
        self._is_site: bool = worker_settings()["is_site"]
        # The trainers that stop when this site's run ends.
        self._attached: weakref.WeakSet[Any] = weakref.WeakSet()
        _registry.on_optimizer = self._await_forward
        if _registry.optimizers():
            self._await_forward()
        _patches.LOADER_ITER.install(self._iterate)
        _patches.SCALER_SCALE.install(remember_unscaled)

    def deactivate(self) -> None:
        _registry.on_optimizer = None
        _patches.NEXT_MODULE_CALL.undo()
        _patches.LOADER_ITER.undo()
        _patches.SCALER_SCALE.undo()
        super().deactivate()

    def _iterate(self, iterate: Callable[..., Iterator[Any]], loader: DataLoader[Any]) -> Iterator[Any]:
        if self._is_site and _may_train(loader) and (trainer := calling_trainer()) is not None:
            return iterate(loader) if trainer.is_evaluating() else self._feed_trainer(loader)
        if not (_may_train(loader) and _registry.optimizers()):
            return iterate(loader)
        self.join_if_ready(loader)
        self._await_forward()
        partitioned = _counterpart(loader)
        modules = [] if self.training is None else self.training.replica.modules
        if modules and not partitioned.has_trained and not any(module.training for module in modules):
            return self._evaluate(partitioned)
        return iter(partitioned)

    def _feed_trainer(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Joins only at the first batch, since Lightning may open its loader before it has an optimizer."""
        self.join_if_ready(loader)
        yield from _counterpart(loader)

    def _evaluate(self, loader: PartitionedLoader) -> Iterator[Any]:
        self._evaluating.append(loader)
        try:
            for batch in loader.read_all():
                self._has_new_batch = True
                yield batch
        finally:
            self._evaluating.remove(loader)

    def partitioned_length(self, loader: DataLoader[Any]) -> int | None:
        """Returns this worker's number of batches if the loader is for training.

        Before the first step, that is known of no loader, although schedules are computed from their lengths.
        A loader is then taken to be for training if it shuffles, or if it has a sampler and is the longest.
        """
        # A site has all of its data, and may yet turn out to be an island.
        if not _may_train(loader) or _awaits_process_group() or self._is_site and _group.size() == 1:
            return None
        # A schedule that advances for all workers may compute its length in each step.
        if _pace.is_advancing and _pace.paces:
            return None
        partitioned, training = vars(loader).get(_ATTRIBUTE), self.training
        is_before_steps = training is None or not training.step_count or self._new_optimizers()
        shuffles = _sampling.shuffles(loader) if is_island() else _looks_like_training(loader)
        if not (partitioned is not None and partitioned.is_for_training or shuffles and is_before_steps):
            return None
        settings = worker_settings()
        will_average = settings["averaging_obstacle"] is None and settings["share"] in (None, "average")
        averages = will_average if training is None else training.averages
        partitioned = _counterpart(loader)
        if partitioned.division is Division.OWN and not is_island() or not partitioned.has_indices:
            return None
        self.has_guessed_length = True
        _scheduler_steps.on_length_told()
        return partitioned.length_for_script(averages)

    def _await_forward(self) -> None:
        """Observes the calls of modules until none matters, because that doubles the cost of a small one."""
        if not _patches.NEXT_MODULE_CALL.is_installed:
            _patches.NEXT_MODULE_CALL.install(self._call)

    def _call(self, call: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            self._before_forward(module)
        return call(module, *args, **kwargs)

    def _before_forward(self, module: nn.Module) -> None:
        is_for_training = torch.is_grad_enabled() and module.training
        if is_for_training:
            self.join_if_ready()
        between = self.training.between_epochs if isinstance(self.training, Training) else None
        if is_for_training and between is not None:
            between.before_training()
        elif not is_for_training and self.training is not None and module in self.training.replica.modules:
            # If the script accumulates gradients, no step may follow its last batch.
            for prefetch in self._prefetches():
                prefetch.end_if_trained()
        awaits_training = between is not None and between.awaits_training
        if not (awaits_training or self._new_optimizers() or self._prefetches() and not is_for_training):
            _patches.NEXT_MODULE_CALL.undo()

    def backward(self, run_backward: Callable[[], None], roots: Any) -> None:
        super().backward(run_backward, roots)
        if self._new_optimizers() or any(prefetch.may_be_at_end for prefetch in self._prefetches()):
            self._await_forward()
        else:
            _patches.NEXT_MODULE_CALL.undo()

    def after_step(self, optimizer: Optimizer) -> None:
        if (training := self.training) is not None and training.nested_steps == 1:
            self._check_evaluating(training)
        super().after_step(optimizer)

    def _check_evaluating(self, training: TrainingEvents) -> None:
        """Raises `Refused` if the model's step is on a batch that every worker has."""
        # A script may also keep a loop over its validation data open, and take a batch now and then.
        is_in_eval_mode = not any(module.training for module in training.replica.modules)
        follows_loop = self._has_new_batch and (is_in_eval_mode or self._had_new_batch)
        self._has_new_batch, self._had_new_batch = False, self._has_new_batch
        if not follows_loop or isinstance(training, Training) and training.batches:
            return
        for loader in self._evaluating:
            loader.has_trained = True
            if loader.division is not Division.OWN and world_size() > 1:
                raise refused(
                    "the script trains in a loop that began with its model in evaluation mode, so every "
                    "worker got all the data, and the epoch repeats each example",
                    hint="call model.train() before the loop; to train in evaluation mode, call model.eval() "
                    "inside it",
                )

    def _new_optimizers(self) -> list[Optimizer]:
        return [optimizer for optimizer in _registry.optimizers() if optimizer not in self._seen]

    def join_if_ready(self, loader: DataLoader[Any] | None = None) -> None:
        """Begins a training if the script has a new optimizer for parameters that are not being trained."""
        new = self._new_optimizers()
        parameters = [p for optimizer in new for p in _registry.parameters_of(optimizer)]
        if not parameters or any(nn.parameter.is_lazy(p) for p in parameters):
            return
        trainer = calling_trainer()
        if trainer is not None and not is_island() and world_size() > 1:
            # A trainer relies on the lengths of its loaders, so it has to partition them itself.
            raise refused(
                f"{trainer.name} has not opened a process group, so it runs as a single process",
                hint=trainer.process_group_hint,
            )
        self._seen.update(new)
        if self.training is not None:
            known = {id(p) for p in self.training.replica.parameters().values()}
            # An optimizer of plain tensors, such as adversarial inputs, is the worker's own business.
            if all(id(p) in known or not isinstance(p, nn.Parameter) for p in parameters):
                return self._attach(trainer)
        self.finish_training()
        # The optimizers of earlier trainings may be garbage that would be collected at different times.
        gc.collect()
        optimizers = _registry.optimizers()
        modules = _modules_of(optimizers)
        if new != optimizers and len(modules) > len(_modules_of(new)) > 0:
            warn(
                "earlier-optimizer",
                "an earlier optimizer still exists, so its model is synchronized and saved with the new one, "
                "and the names in model.safetensors start with `0.`, `1.` and so on",
                hint="if that model is finished, delete its optimizer and scheduler before the next training",
            )
        _files.end_setup()
        self.begin(self._request(modules, optimizers, loader, trainer))
        self._attach(trainer)

    def _request(
        self,
        modules: list[nn.Module],
        optimizers: list[Optimizer],
        loader: DataLoader[Any] | None,
        trainer: TrainerAdapter | None,
    ) -> Request:
        validate = _validation.registered()
        if self._is_site and (trainer is not None or is_called_by_accelerate()):
            # Only an island's rounds wait for prefetched batches.
            _group.is_implied = True
        if self._is_site and validate is None and trainer is not None and trainer.has_validation_data():
            validate = trainer.validate
        return Request(
            modules,
            optimizers,
            None if loader is None else _counterpart(loader),
            validate=_validation.in_eval_mode(validate, modules),
            # Outside a study, a trainer continues only from its own checkpoints.
            resume=trainer is None or not is_island() or self._is_site,
            skips_batches=not (self._is_site and trainer is not None),
            is_automatic=True,
        )

    def _attach(self, trainer: TrainerAdapter | None) -> None:
        # Only the first process of a worker has a strategy.
        if trainer is not None and session.current is not None:
            session.current.has_trainer = True
        if self._is_site and trainer is not None and isinstance(self.training, IslandTraining):
            if trainer.trainer not in self._attached:
                self._attached.add(trainer.trainer)
                trainer.attach(self.training)

    def after_script(self) -> None:
        """Finishes a site's training before Python shuts down, when validation could start no processes."""
        if self._is_site:
            self.finish_training()


def _may_train(loader: DataLoader[Any]) -> bool:
    return torch.is_grad_enabled() and not hasattr(loader, "is_windlass_copy")


def _looks_like_training(loader: DataLoader[Any]) -> bool:
    if isinstance(sampler := sampler_of(loader), RandomSampler):
        return True
    is_in_order = isinstance(sampler, SequentialSampler) and type(loader.batch_sampler) is BatchSampler
    if is_in_order or not has_indices(loader):
        return False
    # A validation set often has a `SubsetRandomSampler` too.
    loaders = [other for other in _registry.live(DataLoader) if _may_train(other) and has_indices(other)]
    return all(_examples_of(other) <= _examples_of(loader) for other in loaders)


def _examples_of(loader: DataLoader[Any]) -> int:
    is_regular = type(loader.batch_sampler) is BatchSampler
    return length_of(sampler_of(loader) if is_regular else loader.dataset) or 0


def _counterpart(loader: DataLoader[Any]) -> PartitionedLoader:
    if _ATTRIBUTE not in vars(loader):
        partitioned: PartitionedLoader
        if is_island():
            partitioned = IslandLoader(loader, True, None)
        else:
            link = launcher()
            partitioned = PartitionedLoader(loader, True, None, link is not None and link.is_federated)
        partitioned.is_automatic, partitioned.is_guessed = True, not is_island()
        setattr(loader, _ATTRIBUTE, partitioned)
    counterpart: PartitionedLoader = getattr(loader, _ATTRIBUTE)
    return counterpart


def _awaits_process_group() -> bool:
    return _torchrun.is_inside_torchrun() and os.environ.get("WORLD_SIZE") != "1" and not is_island()


def _modules_of(optimizers: list[Optimizer]) -> list[nn.Module]:
    """Returns the outermost modules that contain the optimizers' parameters, in the order of those."""
    modules = [module for module in _registry.scan(nn.Module) if _compat.is_constructed(module)]
    children = {id(child) for module in modules for child in module.children()}
    roots = [(m, {id(p) for p in m.parameters()}) for m in modules if id(m) not in children]
    chosen: list[nn.Module] = []
    covered: set[int] = set()
    for parameter in (p for optimizer in optimizers for p in _registry.parameters_of(optimizer)):
        owners = [root for root in roots if id(parameter) in root[1]]
        if owners and id(parameter) not in covered:
            module, owned = max(owners, key=lambda root: len(root[1]))
            chosen.append(module)
            covered |= owned
    return chosen
