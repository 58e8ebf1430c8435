"""The factor by which `windlass compare --lr auto` multiplies the learning rates of a script's optimizers."""

import functools
import os

from ._launcher import is_alone, launcher_if_training, processes_per_worker, worker_settings

_highest = 0.0


@functools.cache
def factor() -> float | None:
    """Returns the factor, or None if the run has none."""
    value: float | None = None if is_alone() else worker_settings()["lr_factor"]
    return value


def scaled(lr: float) -> float:
    """Returns the learning rate that a step uses, and has the highest one appear in the report."""
    global _highest
    if (multiplier := factor()) is None:
        return lr
    if (lr := lr * multiplier) > _highest:
        _highest = lr
        is_connected = processes_per_worker() is None or os.environ.get("RANK") == "0"
        if is_connected and (link := launcher_if_training()) is not None and link.rank == 0:
            link.report_lr(lr)
    return lr
