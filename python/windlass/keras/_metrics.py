"""Averages the metrics of an epoch, so that the callbacks of all workers make the same decisions."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._strategies import Strategy, Updates
from .._strategies.store import CoordinatorStore
from ._replica import to_numpy


def mean(strategy: Strategy, value: Any, weight: float, key: str) -> NDArray[np.float64]:
    """Like `Strategy.mean`, but waits only if all workers reach the end of an epoch together."""
    array, launcher = np.asarray(value, np.float64), strategy.launcher
    key = f"fit {strategy.progress.training}: {key}"
    has_epoch_rounds = launcher.is_federated and not launcher.takes_local_steps
    if isinstance(strategy, Updates) and not (has_epoch_rounds or launcher.is_site):
        # A worker with a longer epoch may be waiting for this one's next push.
        return CoordinatorStore(strategy.connection, may_wait=False).mean(array, weight, key, (0, 0))
    return strategy.mean(array, weight, key)


def average_logs(strategy: Strategy, model: Any, logs: dict[str, Any], examples: int) -> None:
    """Replaces this worker's metrics by the mean over all workers, weighted by their numbers of examples."""
    numbers = {name: np.asarray(value) for name, value in sorted(logs.items())}
    numbers = {name: array for name, array in numbers.items() if array.dtype.kind in "fiu"}
    validation = {name: array for name, array in numbers.items() if name.startswith("val_")}
    training = {name: array for name, array in numbers.items() if name not in validation}
    if training:
        logs.update(_average(strategy, training, examples))
    if validation:
        # The tracker has just counted the validation examples, unless `test_step` is a custom one.
        tracker = model._loss_tracker
        logs.update(_average(strategy, validation, (tracker and float(to_numpy(tracker.count))) or 1))


def _average(strategy: Strategy, arrays: dict[str, NDArray[Any]], weight: float) -> dict[str, Any]:
    flat = np.concatenate([array.reshape(-1) for array in arrays.values()])
    ends = np.cumsum([array.size for array in arrays.values()])
    parts = np.split(mean(strategy, flat, weight, f"{len(flat)} from {next(iter(arrays))}"), ends[:-1])
    return {
        name: part.reshape(array.shape) if array.ndim else part.item()
        for (name, array), part in zip(arrays.items(), parts, strict=True)
    }
