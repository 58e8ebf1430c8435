"""Adapts Lightning's `Trainer`.

`Trainer.validate` cannot run within `fit`, so validation uses the private loop behind the sanity check.
"""

# ruff: noqa: SLF001

import copy
import os
import sys
import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any

from ..._errors import diagnostic, note
from ..._runtime import _island
from ..._runtime._imports import after_import
from ..._runtime._launcher import launcher
from ..._runtime._replace import replaced
from ..._runtime._torchrun import is_inside_torchrun
from ..._session import session
from ..._validation_log import is_usual_mean, log_validation
from .._islands import _group
from .._islands._training import IslandTraining
from .._patches import Function, Patch
from .._steps import examples_in
from . import _lightning_steps
from ._base import TrainerAdapter, may_have_own_data, study_metrics


class LightningAdapter(TrainerAdapter):
    """A Lightning trainer. It validates with `validation_step`, and reports what the module logs."""

    modules = ("lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer")
    name = "Lightning's Trainer"
    process_group_hint = 'pass strategy="ddp", and the number of workers per node as devices='

    def is_evaluating(self) -> bool:
        return not self.trainer.training

    def attach(self, training: IslandTraining) -> None:
        trainer, end_epoch = self.trainer, self.trainer.fit_loop.on_advance_end

        def stop_if_over() -> None:
            if training.is_over:
                trainer.should_stop = True
                trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None

        def on_batch_end(*_: Any) -> None:
            # Lightning counts its batches, and never reads a loader to its end.
            if trainer.is_last_batch:
                training.end_epoch(only_batches=True)
            stop_if_over()

        def end_epoch_and_round() -> None:
            end_epoch()
            training.end_epoch()
            stop_if_over()

        trainer.callbacks.insert(0, self._callback(on_train_batch_end=on_batch_end))
        # No callback runs after the module's own `on_train_epoch_end`.
        trainer.fit_loop.on_advance_end = end_epoch_and_round

    def _callback(self, **hooks: Any) -> Any:
        callback = sys.modules[self._module].Callback()
        vars(callback).update(hooks)
        return callback

    def has_validation_data(self) -> bool:
        return bool(self.trainer.enable_validation)

    def validate(self) -> tuple[dict[str, float], int]:
        means, examples = _over_processes(*self._validate_own_part())
        return study_metrics(means), examples

    def _validate_own_part(self) -> tuple[dict[str, float], int]:
        trainer, counts = self.trainer, list[int]()
        loop, connector = trainer.fit_loop.epoch_loop.val_loop, type(trainer._logger_connector)(trainer)
        connector.log_metrics = lambda *_, **__: None

        def count(_trainer: Any, _module: Any, batch: Any, *_: Any) -> None:
            counts.append(examples_in(batch))

        if trainer.state.finished:
            # `fit` has moved the model to the CPU.
            trainer.strategy.model_to_device()
        callbacks = [self._callback(on_validation_batch_start=count)]
        with (
            replaced(trainer, callbacks=callbacks, _logger_connector=connector),
            replaced(trainer.state, fn=loop._trainer_fn, stage=loop._stage),
        ):
            loop.setup_data()
            # The original's progress is part of the script's checkpoints.
            loop = copy.copy(loop)
            loop.batch_progress = type(loop.batch_progress)()
            loop._seen_batches_per_dataloader = defaultdict(int)
            loop.run()
            return {name: float(value) for name, value in trainer.callback_metrics.items()}, sum(counts)


def _over_processes(own: dict[str, float], examples: int) -> tuple[dict[str, float], int]:
    """Without `sync_dist=True`, each process of a worker has logged the metrics of its own examples."""
    parts = [part for part in _group.all_objects((own, examples)) if part[1]]
    means = {}
    for name in dict.fromkeys(name for metrics, _ in parts for name in metrics):
        found = [(metrics[name], count) for metrics, count in parts if name in metrics]
        means[name] = sum(value * count for value, count in found) / sum(count for _, count in found)
    return means, sum(count for _, count in parts)


def install() -> None:
    """Reports every evaluation of the validation data, and fits each trainer to a comparison's workers."""

    def patch(module: ModuleType) -> None:
        Patch(module.Trainer, "__init__").install(_create_trainer)
        # A callback would see these metrics only mixed with those of training.
        if hasattr(connector := getattr(module, "_LoggerConnector", None), "log_eval_end_metrics"):
            evaluations = _Evaluations()
            Patch(connector, "on_batch_start").install(evaluations.on_batch_start)
            Patch(connector, "log_eval_end_metrics").install(evaluations.on_end)
        _lightning_steps.install(module.__name__.removesuffix(".trainer.trainer"))

    for name in LightningAdapter.modules:
        after_import(name, patch)


class _Evaluations:
    """An observer of all trainers. Only the validation data that a module was fitted with counts."""

    def __init__(self) -> None:
        # The examples of this process in the current evaluation.
        self._examples = 0
        # The module of the latest `fit`, its source of validation loaders, their datasets, and the examples.
        self._fitted: tuple[Callable[[], Any], Callable[[], Any], list[Any], int] | None = None

    def on_batch_start(self, start: Function, connector: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        if connector.trainer.validating:
            with diagnostic():
                self._examples += examples_in(batch)
        return start(connector, batch, *args, **kwargs)

    def on_end(self, log: Function, connector: Any, *args: Any, **kwargs: Any) -> Any:
        examples, self._examples = self._examples, 0
        if connector.trainer.validating:
            self._report(connector.trainer, examples)
        return log(connector, *args, **kwargs)

    def _report(self, trainer: Any, examples: int) -> None:
        metrics: dict[str, float] = {}
        counts = is_synced = False
        with diagnostic():
            counts = self._is_validation_data(trainer, examples)
            metrics, is_synced = _combinable_metrics(trainer)
        if _island.current is not None and trainer.world_size > 1:
            metrics, examples = _over_processes(metrics, examples)
        elif is_synced:
            examples *= trainer.world_size
        if counts:
            log_validation(
                metrics, examples, is_synced if session.driver.is_rank else not may_have_own_data()
            )

    def _is_validation_data(self, trainer: Any, examples: int) -> bool:
        loop, module = trainer._active_loop, trainer.lightning_module
        source = loop._data_source.instance
        datasets = [getattr(loader, "dataset", loader) for loader in loop._combined_loader.flattened]
        if trainer.state.fn == "fit":
            # A module or a data module creates its loaders, and maybe their datasets, for each call.
            provider = weakref.ref(source) if hasattr(source, "val_dataloader") else lambda: None
            self._fitted = weakref.ref(module), provider, datasets, examples
        if self._fitted is None:
            return False
        fitted, provider, own, own_examples = self._fitted
        # Loaders with different samplers can share one dataset.
        is_same = list(map(id, own)) == list(map(id, datasets)) and examples == own_examples
        return fitted() is module and (is_same or provider() is source)


def _combinable_metrics(trainer: Any) -> tuple[dict[str, float], bool]:
    """Returns the metrics for which a mean over all processes is right, and whether all have the same ones.

    Unlike the loggers, the callbacks also get what the module has logged with `logger=False`.
    """
    metrics, are_all_synced, is_partitioned = {}, True, may_have_own_data()
    for result in trainer._results.values():
        name, _ = trainer._results._forked_name(result, on_step=False)
        if result.has_reset or not result.meta.on_epoch or name not in trainer.callback_metrics:
            continue
        # A metric of TorchMetrics combines its own state.
        syncs = result.meta.sync.should if result.is_tensor else result.value.sync_on_compute
        is_synced = (syncs or trainer.world_size == 1) and not is_partitioned
        is_mean = result.meta.is_mean_reduction if result.is_tensor else is_usual_mean(name)
        if (is_synced or is_mean) and trainer.callback_metrics[name].numel() == 1:
            metrics[name] = float(trainer.callback_metrics[name])
            are_all_synced &= is_synced
    return metrics, are_all_synced


def _create_trainer(create: Function, trainer: Any, *args: Any, **kwargs: Any) -> None:
    """A comparison chooses the workers of each run, and Lightning fails unless its arguments agree."""
    is_rank = "RANK" in os.environ and not is_inside_torchrun()
    if is_rank and (link := launcher()) is not None and link.is_compared:
        devices, strategy = kwargs.get("devices", "auto"), kwargs.get("strategy", "auto")
        is_list = isinstance(devices, Sequence) and not isinstance(devices, str)
        # DDP would seed the generators again and replace the sampler, unlike a plain run of the baseline.
        is_plain = link.size == 1 and strategy == "auto"
        fitted = {
            "devices": devices[: link.local_size] if is_list else link.local_size,
            "num_nodes": link.size // link.local_size,
            "strategy": "ddp" if strategy in ("auto", "ddp_spawn") and not is_plain else strategy,
        }
        if changed := [f"{n}={value!r}" for n, value in fitted.items() if kwargs.get(n, value) != value]:
            note(f"Lightning's Trainer gets {', '.join(changed)}, to match the workers of this run")
        kwargs |= fitted
    create(trainer, *args, **kwargs)
