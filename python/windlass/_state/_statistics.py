"""Recognizes running statistics among unnamed arrays, and encodes them for modes with stale pushes."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ._layout import Flat


def as_pushed(values: Flat, base: Flat) -> Flat:
    """Returns what a push holds for a statistic in `Client.mixed_variables`, which began as `base`.

    That is the value itself. The servers take 0.0 for "unchanged", so the value zero is sent as -0.0.
    """
    return np.where(values == base, np.float32(0), np.where(values == 0, np.float32(-0.0), values))


def find(parameters: Sequence[ArrayLike]) -> set[int]:
    """Returns the indices of the integer arrays, and of the means and variances of BatchNorm layers."""
    arrays = [np.asarray(array) for array in parameters]
    found = {index for index, array in enumerate(arrays) if array.dtype.kind in "iub"}
    for index in range(1, len(arrays)):
        if _is_variance(arrays, index):
            found |= {index - 1, index}
    return found


def update_rules(count: int, statistics: set[int]) -> list[dict[str, Any]]:
    """Returns how the servers update each of these many arrays, or nothing if none is a statistic."""
    rules: list[dict[str, Any]] = [
        {"by": "change"} if index in statistics else {"by": "optimizer", "rate": 1.0}
        for index in range(count)
    ]
    return rules if statistics else []


def _is_variance(arrays: list[NDArray[Any]], index: int) -> bool:
    """PyTorch and Keras list a layer's scale, shift, mean and variance. PyTorch adds a count of batches."""
    mean, variance = arrays[index - 1 : index + 1]
    following = arrays[index + 1] if index + 1 < len(arrays) else np.empty((0, 0))

    def is_alike(array: NDArray[Any]) -> bool:
        return array.shape == variance.shape and array.dtype.kind == "f"

    if not (variance.ndim == 1 and is_alike(variance) and is_alike(mean) and (variance >= 0).all()):
        return False
    if following.shape == () and following.dtype.kind in "iu":
        return True
    is_initial = (variance == 1).all() and not mean.any()
    is_estimated = len(np.unique(variance)) > 1
    # Otherwise this is the scale of a layer, which is followed by its shift.
    is_last = not is_alike(following) or (following == 1).all()
    return bool(index > 1 and is_alike(arrays[index - 2]) and is_last and (is_initial or is_estimated))
