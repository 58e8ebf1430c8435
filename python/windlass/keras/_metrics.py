"""Combines the metrics of an epoch, so that the callbacks of all workers make the same decisions."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._state._layout import Arrays
from .._strategies import Strategy, Updates
from .._strategies.store import CoordinatorStore


def ends_epochs_together(strategy: Strategy) -> bool:
    """Whether a mean at the end of an epoch has the values of that epoch from all workers."""
    launcher = strategy.launcher
    if isinstance(strategy, Updates) and strategy.is_at_epoch_end:
        return strategy.epoch_ends.have_all_ended
    return strategy.averages or launcher.is_lockstep and launcher.has_epoch_rounds


def mean(strategy: Strategy, value: Any, weight: float, key: str) -> NDArray[np.float64]:
    """Like `Strategy.mean`, but waits only if all workers reach the end of an epoch together."""
    array, key = np.asarray(value, np.float64), f"fit {strategy.progress.training}: {key}"
    launcher = strategy.launcher
    if isinstance(strategy, Updates) and not (
        launcher.has_epoch_rounds or launcher.is_site or strategy.is_at_epoch_end
    ):
        # A worker with a longer epoch may be waiting for this one's next push.
        return CoordinatorStore(strategy.connection, waits=False).mean(array, weight, key, (0, 0))
    return strategy.mean(array, weight, key)


def means(strategy: Strategy, arrays: Arrays, weight: float, key: str) -> Arrays:
    """Like `mean`, for several arrays in one exchange."""
    flat = np.concatenate([array.reshape(-1) for array in arrays], dtype=np.float64)
    ends = np.cumsum([array.size for array in arrays])
    parts = np.split(mean(strategy, flat, weight, f"{len(flat)} from {key}"), ends[:-1])
    return [part.reshape(array.shape) for array, part in zip(arrays, parts, strict=True)]


def numbers(logs: Mapping[str, Any], of_validation: bool) -> dict[str, NDArray[Any]]:
    """Returns the numbers and arrays among an epoch's training or validation metrics."""
    arrays = {n: np.asarray(logs[n]) for n in sorted(logs) if n.startswith("val_") == of_validation}
    return {name: array for name, array in arrays.items() if array.dtype.kind in "fiu"}


def as_logs(arrays: Mapping[str, NDArray[Any]]) -> dict[str, Any]:
    """The inverse of `numbers`."""
    return {name: array if array.ndim else array.item() for name, array in arrays.items()}


def average_training(strategy: Strategy, logs: dict[str, Any], examples: int) -> None:
    """Replaces the training metrics by the mean over all workers, weighted by their numbers of examples."""
    if own := numbers(logs, of_validation=False):
        averaged = means(strategy, list(own.values()), examples, "training")
        logs.update(as_logs(dict(zip(own, averaged, strict=True))))
