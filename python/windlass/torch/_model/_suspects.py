"""Finds the tensors that may have changed, without reading all of their elements."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from .. import _buckets, _compat
from .._transfer import download

# A sample has about this many elements of each tensor.
_SAMPLED = 64


class Suspects:
    """Some tensors, with their addresses, their versions and a sample.

    An edit through `data`, or by BatchNorm's kernels, leaves the version alone. The sample shows one that
    changes most elements.
    """

    def __init__(self, names: list[str], find: Callable[[list[str]], list[Tensor]]) -> None:
        self._names, self._find = names, find
        tensors = dict(zip(names, find(names), strict=True))
        self._usual = [n for n, t in tensors.items() if _buckets.is_ordinary(t) and not t.is_inference()]
        self._others = list(tensors.keys() - self._usual)
        self._stamps: list[Any] = []
        # Views of the sampled elements, by their type and device, and their contents at the last call.
        self._views: list[list[Tensor]] = []
        self._samples: list[bytes] = []

    def __call__(self) -> list[str]:
        """Returns the suspects since the last call, which are all tensors the first time."""
        tensors = self._find(self._usual)
        stamps = [*map(Tensor.data_ptr, tensors), *_compat.versions_of(tensors)]
        if has_new_stamp := stamps != self._stamps:
            self._stamps, self._views = stamps, _sampled_views(tensors)
        flats = download([_compat.concatenated(views) for views in self._views])
        before, self._samples = self._samples, [flat.view(torch.uint8).numpy().tobytes() for flat in flats]
        return self._names if has_new_stamp or before != self._samples else self._others


def _sampled_views(tensors: list[Tensor]) -> list[list[Tensor]]:
    groups: dict[Any, list[Tensor]] = {}
    for tensor in map(Tensor.detach, tensors):
        line = tensor.view(-1) if tensor.is_contiguous() else _longest_line(tensor)
        # An odd stride meets different columns of a matrix.
        groups.setdefault((line.dtype, line.device), []).append(line[:: len(line) // _SAMPLED | 1])
    return list(groups.values())


def _longest_line(tensor: Tensor) -> Tensor:
    size, stride = max(zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.as_strided((size,), (stride,))
