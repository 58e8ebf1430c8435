"""Reduces an array on the host to a few numbers."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

# Rows of this length are added in float32, which is faster, and rounds far less than any tolerance.
_ROW = 256


def is_finite(array: NDArray[Any]) -> bool:
    """Whether no element is NaN or infinite. The sum is faster than a test of each, but can overflow."""
    with np.errstate(all="ignore"):
        return bool(np.isfinite(array.sum()) or np.isfinite(array).all())


def summarize(array: NDArray[Any]) -> NDArray[np.float64]:
    """Returns the sum, the Euclidean norm and the number of elements. A complex number counts as two."""
    flat = np.ascontiguousarray(array).reshape(-1)
    flat = flat.view(flat.real.dtype)
    split = flat.size - flat.size % _ROW if flat.dtype == np.float32 else 0
    rows, rest = flat[:split].reshape(-1, _ROW), flat[split:]
    total = np.einsum("ij->i", rows).sum(dtype=np.float64) + rest.sum(dtype=np.float64)
    squares = np.einsum("ij,ij->i", rows, rows).sum(dtype=np.float64)
    squares += np.einsum("i,i", rest, rest, dtype=np.float64, casting="same_kind")
    return np.array([total, np.sqrt(squares), flat.size])
