"""Groups small tensors into buckets, so that the work in Python is per bucket rather than per tensor."""

import itertools
import operator
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from . import _compat

T = TypeVar("T")

# A bucket on a device has at most this size. PyTorch rounds pinned allocations up to a power of two.
DEVICE_BYTES = 16 << 20
# On the CPU, a bucket is a copy that a larger tensor does without, and should stay in the cache.
_HOST_BYTES, _HOST_TENSOR_BYTES = 2 << 20, 512 << 10
_FLOATS = {torch.float16, torch.bfloat16, torch.float32, torch.float64}
_JOINABLE = {*_FLOATS, torch.int8, torch.uint8, torch.int16, torch.int32, torch.int64, torch.bool}

# Mapping such a function over tensors runs no Python code.
data_of: Callable[[Tensor], Tensor] = operator.attrgetter("data")
# Returns a parameter's `grad`, which `watching_gradients` does not notice.
own_gradient: Callable[[Tensor], Tensor | None] = Tensor.grad.__get__  # type: ignore[union-attr]
_traits_of = operator.attrgetter("dtype", "device", "shape")
_layout_of = operator.attrgetter("layout")


def traits(tensors: Iterable[Tensor]) -> list[Any]:
    """Returns something that stays equal for as long as the result of `buckets_of` does."""
    return list(map(_traits_of, tensors))


def buckets_of(tensors: Sequence[Tensor], starts: Collection[int] = ()) -> list[slice]:
    """Splits tensors into runs that `flat_of` can join. A new one begins at each index in `starts`."""
    buckets: list[slice] = []
    kind, room = None, 0
    for index, tensor in enumerate(tensors):
        size, own = tensor.numel() * tensor.element_size(), (tensor.dtype, tensor.device)
        is_joinable = is_ordinary(tensor) and not (tensor.is_cpu and size >= _HOST_TENSOR_BYTES)
        if is_joinable and own == kind and size <= room and index not in starts:
            buckets[-1] = slice(buckets[-1].start, index + 1)
        else:
            buckets.append(slice(index, index + 1))
            kind, room = own if is_joinable else None, _HOST_BYTES if tensor.is_cpu else DEVICE_BYTES
        room -= size
    return buckets


def is_ordinary(tensor: Tensor) -> bool:
    """Whether a tensor is dense, real, not empty, and of no special class."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    return is_plain and tensor.dtype in _JOINABLE and tensor.numel() > 0


def flat_of(bucket: Sequence[Tensor]) -> Tensor:
    """Returns the elements of a bucket in one dimension. That of a single contiguous tensor is a view."""
    with torch.inference_mode(False), torch.no_grad():
        if set(map(_layout_of, bucket)) != {torch.strided}:
            bucket = [tensor.to_dense() for tensor in bucket]
        return _compat.flattened(bucket).detach()


def real_flat_of(bucket: Sequence[Tensor]) -> Tensor:
    """Like `flat_of`, with two elements for a complex number."""
    flat = flat_of(bucket)
    return torch.view_as_real(flat.resolve_conj()).view(-1) if flat.is_complex() else flat


def padded(flat: Tensor, lengths: Sequence[int], paddings: Sequence[int]) -> Tensor:
    """Inserts this many zeros after each part of a flat tensor."""
    if not any(paddings):
        return flat
    zeros = torch.split(flat.new_zeros(sum(paddings)), list(paddings))
    return _compat.concatenated(interleaved(torch.split(flat, list(lengths)), zeros))


def interleaved(*sequences: Iterable[T]) -> list[T]:
    """Returns the first item of each sequence, then the second of each, and so on."""
    return list(itertools.chain.from_iterable(zip(*sequences, strict=True)))


def lengths_of(tensors: Iterable[Tensor]) -> list[int]:
    """Returns the number of elements that each has in `real_flat_of`."""
    return [tensor.numel() * (1 + tensor.is_complex()) for tensor in tensors]


def gradients_of(parameters: Sequence[Tensor]) -> list[Tensor]:
    """Returns the gradients, with zeros for any that is missing."""
    gradients: list[Any] = list(map(own_gradient, parameters))
    if type(None) not in map(type, gradients):
        return gradients
    return [torch.zeros_like(p) if own is None else own for p, own in zip(parameters, gradients, strict=True)]


def fill(bucket: Sequence[Tensor], flat: Tensor) -> None:
    """Undoes `flat_of`, with a conversion to the bucket's type. The tensors must not require gradients."""
    if len(bucket) == 1:
        bucket[0].copy_(flat.view(bucket[0].shape))
    else:
        _compat.copy_each(bucket, _compat.unflattened(flat, bucket))
