"""Reduces a tensor to a few numbers on its own device, so that only those need to be downloaded."""

import functools
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..._state._measures import summarize
from .._buckets import padded
from .._transfer import download

# A checksum has one number for this many words.
_CHUNK_WORDS = 1 << 18
# On a GPU, launching a kernel takes longer than one chunk does. This many need 32 MiB of temporary memory.
_CHUNKS_PER_KERNEL = 16
# A device adds up rows of this length, none of which belongs to two tensors.
_ROW = 1024
_WORD_TYPES = {1: torch.uint8, 2: torch.int16}
# The multipliers of SplitMix64, as signed integers.
_MULTIPLIERS = [n - (1 << 64) for n in (0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB)]


def checksum(tensor: Tensor) -> Tensor:
    """Returns a hash of the bits. It is a weighted sum modulo 2**64, so all devices compute the same one."""
    flat = tensor.resolve_conj().contiguous().as_strided((tensor.numel(),), (1,))
    words, weights = flat.view(_WORD_TYPES.get(flat.element_size(), torch.int32)), _weights(tensor.device)
    whole = len(words) - len(words) % _CHUNK_WORDS
    count = 1 if tensor.is_cpu else _CHUNKS_PER_KERNEL
    parts = list(torch.split(words[:whole].view(-1, _CHUNK_WORDS), count)) if whole else []
    if whole < len(words) or not parts:
        parts.append(words[whole:][None])
    # Temporaries for each chunk would fragment the host's heap, by more than the size of the tensor.
    scratch = weights.new_empty(parts[0].shape)
    products = (scratch[: len(p), : p.shape[1]].copy_(p).mul_(weights[: p.shape[1]]) for p in parts)
    return torch.cat([product.sum(1) for product in products])


def summaries(buckets: Iterable[tuple[Tensor, Sequence[int]]]) -> NDArray[np.float64]:
    """Returns `Replica.summaries` for the tensors of flat buckets, each of which comes with their lengths."""
    tables: list[Any] = []
    # For each table that is still missing: its index, the bucket's lengths, and the sums of its rows.
    pending: list[tuple[int, NDArray[np.int64], Tensor]] = []
    for flat, own in buckets:
        if len(own) == 1 and (flat.is_cpu or not len(flat)):
            tables.append(summarize(flat.cpu().float().numpy()))
            continue
        paddings = (-(lengths := np.array(own)) % _ROW).tolist()
        rows = padded(flat.float(), own, paddings).view(-1, _ROW)
        pending.append(
            (len(tables), lengths, torch.stack([rows.sum(1), torch.linalg.vector_norm(rows, dim=1)]))
        )
        tables.append(None)
    for (index, lengths, _), copy in zip(pending, download([sums for _, _, sums in pending]), strict=True):
        (sums, norms), counts = copy.double().numpy(), -(-lengths // _ROW)
        totals, squares = np.add.reduceat([sums, norms**2], counts.cumsum() - counts, axis=1)
        tables[index] = np.stack([totals, np.sqrt(squares), lengths], axis=1)
    return np.vstack([np.empty((0, 3)), *tables])


def is_finite(tensor: Tensor) -> Tensor:
    """Returns whether no element is NaN or infinite."""
    # PyTorch lacks this test for some 8-bit floats.
    return (tensor.float() if tensor.element_size() == 1 else tensor).isfinite().all()


@functools.cache
def _weights(device: torch.device) -> Tensor:
    weights = torch.arange(1, _CHUNK_WORDS + 1, device=device)
    for multiplier in _MULTIPLIERS:
        weights *= multiplier
        weights ^= weights >> 31
    return weights | 1
