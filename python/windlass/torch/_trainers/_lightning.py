"""Adapts Lightning's `Trainer`.

`Trainer.validate` cannot run within `fit`, so validation uses the private loop behind the sanity check.
"""

# ruff: noqa: SLF001

import copy
import os
import sys
from collections import defaultdict
from collections.abc import Sequence
from types import ModuleType
from typing import Any

from ..._errors import note
from ..._runtime._imports import after_import
from ..._runtime._launcher import launcher
from ..._runtime._torchrun import is_inside_torchrun
from ..._validation_log import log_validation
from .._islands import _group
from .._islands._training import IslandTraining
from .._patches import Function, Patch
from .._steps import examples_in
from ._base import TrainerAdapter, replaced, study_metrics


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
        # Without `sync_dist=True`, each process has logged the metrics of its own examples.
        parts = [part for part in _group.all_objects(self._validate_own_part()) if part[1]]
        means = {}
        for name in dict.fromkeys(name for metrics, _ in parts for name in metrics):
            found = [(metrics[name], count) for metrics, count in parts if name in metrics]
            means[name] = sum(value * count for value, count in found) / sum(count for _, count in found)
        return study_metrics(means), sum(count for _, count in parts)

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


def install() -> None:
    """Logs the results of every validation, and fits each trainer to the workers of a comparison."""

    def patch(module: ModuleType) -> None:
        Patch(module.Trainer, "__init__").install(_create_trainer)
        # A callback would see these metrics only mixed with those of training.
        if hasattr(connector := getattr(module, "_LoggerConnector", None), "log_eval_end_metrics"):
            Patch(connector, "log_eval_end_metrics").install(_log_results)

    for name in LightningAdapter.modules:
        after_import(name, patch)


def _log_results(log: Function, connector: Any, metrics: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
    if connector.trainer.validating:
        log_validation({name.removesuffix("_epoch"): value for name, value in metrics.items()})
    return log(connector, metrics, *args, **kwargs)


def _create_trainer(create: Function, trainer: Any, *args: Any, **kwargs: Any) -> None:
    """A comparison chooses the workers of each run, and Lightning fails unless its arguments agree."""
    is_rank = "RANK" in os.environ and not is_inside_torchrun()
    if is_rank and (link := launcher()) is not None and link.is_compared:
        devices, strategy = kwargs.get("devices", "auto"), kwargs.get("strategy", "auto")
        is_list = isinstance(devices, Sequence) and not isinstance(devices, str)
        fitted = {
            "devices": devices[: link.local_size] if is_list else link.local_size,
            "num_nodes": link.size // link.local_size,
            "strategy": "ddp" if strategy in ("auto", "ddp_spawn") else strategy,
        }
        if changed := [f"{n}={value!r}" for n, value in fitted.items() if kwargs.get(n, value) != value]:
            note(f"Lightning's Trainer gets {', '.join(changed)}, to match the workers of this run")
        kwargs |= fitted
    create(trainer, *args, **kwargs)
