"""Converts between arrays and the flat float32 buffer that the servers store."""

import functools
import itertools
import math
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

Arrays = list[NDArray[Any]]
Flat = NDArray[np.float32]


class FlatLayout:
    """The places of several arrays in one buffer. A complex number takes two elements."""

    def __init__(self, arrays: Iterable[ArrayLike]) -> None:
        self._types = [(array.shape, array.dtype) for array in map(np.asarray, arrays)]
        # The shape of each array on the servers.
        self.shapes = [(*shape, 2) if dtype.kind == "c" else shape for shape, dtype in self._types]
        ends = list(itertools.accumulate(map(math.prod, self.shapes)))
        self.slices = [slice(start, end) for start, end in zip([0, *ends], ends, strict=False)]
        self.size: int = ends[-1] if ends else 0

    @property
    def dtypes(self) -> list[str]:
        """The name of each array's type."""
        return [_name_of(dtype) for _, dtype in self._types]

    def pack(self, arrays: Iterable[ArrayLike], into: Flat) -> None:
        """Copies the arrays into a flat buffer."""
        for array, view in zip(arrays, self.views(into), strict=True):
            view[...] = np.asarray(array).reshape(view.shape)

    def subtract(self, flat: Flat, arrays: Iterable[ArrayLike]) -> Flat:
        """Returns `flat` minus the packed arrays."""
        result = np.empty_like(flat)
        for array, first, out in zip(arrays, self.views(flat), self.views(result), strict=True):
            np.subtract(first, np.asarray(array, out.dtype).reshape(out.shape), out=out)
        return result

    def views(self, flat: Flat) -> Arrays:
        """Returns the arrays in a flat buffer without copying them, as float32 or complex64."""
        return [self.view(flat, index) for index in range(len(self.slices))]

    def view(self, flat: Flat, index: int) -> NDArray[Any]:
        """Returns one of `views`."""
        (shape, dtype), elements = self._types[index], flat[self.slices[index]]
        return (elements.view(np.complex64) if dtype.kind == "c" else elements).reshape(shape)

    def unpack(self, flat: Flat, copy: bool | None = True) -> Arrays:
        """Returns the arrays in a flat buffer, with their own shapes and dtypes. `copy` is as in NumPy."""
        return [
            np.array(np.rint(view) if dtype.kind in "iub" else view, dtype, copy=copy)
            for view, (_, dtype) in zip(self.views(flat), self._types, strict=True)
        ]


@functools.cache
def _name_of(dtype: np.dtype[Any]) -> str:
    """Returns the name of a dtype. It is cached, because NumPy computes it on every access."""
    return dtype.name


def flatten(array: NDArray[Any]) -> Flat:
    """Returns an array as the servers store it, without a copy if possible."""
    dtype = np.complex64 if array.dtype.kind == "c" else np.float32
    # Tensors that are mapped from a safetensors file may be misaligned.
    return np.require(array, dtype, ["C", "A", "E"]).reshape(-1).view(np.float32)
