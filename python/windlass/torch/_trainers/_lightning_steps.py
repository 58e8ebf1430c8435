"""Decides after which of its steps a rank of Lightning waits for the others, outside sync."""

# ruff: noqa: SLF001

import operator
import sys
from typing import Any

from ..._runtime._replace import replaced
from ..._session import session
from .._patches import Function, Patch

# The ranks must agree on what depends on a clock, so they ask rank 0 once in this many batches.
_BATCHES_PER_CLOCK_CHECK = 20


def install(package: str) -> None:
    """Patches those methods that this version of the package has."""
    results = "trainer.connectors.logger_connector.result"
    patches: list[tuple[str, str, Function]] = [
        ("loops.training_epoch_loop._TrainingEpochLoop", "on_advance_end", _before_validation),
        ("loops.training_epoch_loop._TrainingEpochLoop", "_broadcast_sigterm_tensor", _share_signal),
        ("loops.fit_loop._FitLoop", "on_run_end", _after_training),
        (f"{results}._ResultMetric", "update", _log),
        ("callbacks.timer.Timer", "on_train_batch_end", _check_clock),
        ("callbacks.model_checkpoint.ModelCheckpoint", "on_train_batch_end", _check_clock),
    ]
    for path, name, handler in patches:
        module, _, kind = path.rpartition(".")
        if hasattr(owner := getattr(sys.modules.get(f"{package}.{module}"), kind, None), name):
            Patch(owner, name).install(handler)


def _before_validation(end_step: Function, loop: Any, *args: Any, **kwargs: Any) -> Any:
    """Lightning counts its batches and epochs, so its loaders do not show where they end."""
    trainer, ends_epoch = loop.trainer, loop._num_ready_batches_reached()
    is_last = 0 <= trainer.max_steps <= trainer.global_step
    is_last |= ends_epoch and trainer.current_epoch + 1 == trainer.max_epochs
    if is_last or ends_epoch:
        session.driver.await_epoch(is_last)
    return end_step(loop, *args, **kwargs)


def _after_training(end: Function, loop: Any) -> None:
    """A training that has stopped early had no step that was known to be its last."""
    session.driver.await_epoch(is_last=True)
    end(loop)


def _share_signal(broadcast: Function, loop: Any) -> None:
    """Every rank gets the launcher's SIGTERM, and checks for its own after each step."""
    if not session.driver.has_local_gradients:
        broadcast(loop)


def _log(update: Function, metric: Any, *args: Any, **kwargs: Any) -> Any:
    """With `sync_dist=True`, a rank's own value stands for the mean of a step. That of an epoch is exact."""
    if not (session.driver.has_local_gradients and metric.meta.is_mean_reduction):
        return update(metric, *args, **kwargs)
    with replaced(metric.meta.sync, _fn=operator.pos):
        return update(metric, *args, **kwargs)


def _check_clock(on_batch_end: Function, callback: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
    has_clock = getattr(callback, "_train_time_interval", True) is not None
    is_due = (trainer.fit_loop.total_batch_idx + 1) % _BATCHES_PER_CLOCK_CHECK == 0
    if is_due or not (has_clock and session.driver.has_local_gradients):
        on_batch_end(callback, trainer, *args, **kwargs)
