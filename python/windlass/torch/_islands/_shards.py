"""Moves buckets of sharded tensors between the processes of an island and flat tensors on its leader."""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ..._state._devices import is_dtensor
from .. import _buckets, _compat
from . import _group


class Shards:
    """The buckets of some tensors, of which any may be a DTensor.

    All processes call `gather` and `scatter` together, with these tensors or with their gradients.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        # These are like the whole tensors, but take no memory.
        self.outlines = [torch.empty((), dtype=t.dtype, device=t.device).expand(t.shape) for t in tensors]
        self.buckets, self.lengths = _buckets.buckets_of(self.outlines), _buckets.lengths_of(self.outlines)
        self._runs = [_runs_of(tensors[bucket]) for bucket in self.buckets]

    @torch.no_grad()
    def gather(self, index: int, tensors: Sequence[Tensor]) -> Tensor:
        """Returns `flat_of` the whole tensors of a bucket on the leader, and no elements elsewhere."""
        flats = [run.gather(tensors[part]) for part, run in self._runs[index]]
        return _compat.flattened(flats) if _group.index() == 0 else torch.empty(0)

    @torch.no_grad()
    def scatter(self, index: int, tensors: Sequence[Tensor], flat: Tensor | None) -> None:
        """Undoes `gather`. Only the leader passes `flat`."""
        start = 0
        for part, run in self._runs[index]:
            run.scatter(tensors[part], None if flat is None else flat[start : start + run.elements])
            start += run.elements


class _Single:
    """One tensor that the other classes cannot handle."""

    def __init__(self, tensors: Sequence[Any]) -> None:
        self.elements: int = sum(tensor.numel() for tensor in tensors)

    def gather(self, tensors: Sequence[Tensor]) -> Tensor:
        return _buckets.flat_of([_group.whole(tensors[0])])

    def scatter(self, tensors: Sequence[Tensor], flat: Tensor | None) -> None:
        _group.assign(tensors[0], None if flat is None else flat.view(tensors[0].shape))


class _Replicated(_Single):
    """Tensors of which the leader's version counts."""

    def gather(self, tensors: Sequence[Tensor]) -> Tensor:
        return _buckets.flat_of(tensors)

    def scatter(self, tensors: Sequence[Tensor], flat: Tensor | None) -> None:
        if flat is not None:
            _buckets.fill(list(map(_buckets.data_of, tensors)), flat)
        _group.broadcast_each(tensors)


class _ByRows(_Single):
    """DTensors of one mesh that are split along their first dimension, as `torch.chunk` does that."""

    def __init__(self, tensors: Sequence[Any]) -> None:
        super().__init__(tensors)
        mesh = tensors[0].device_mesh
        count = mesh.size(mesh.ndim - 1)
        # The lengths of the pieces in each shard, the shard of each process, and the most elements in any.
        self._lengths = [[_shard_length(t.shape, shard, count) for t in tensors] for shard in range(count)]
        ranks = mesh.mesh.flatten().tolist()
        self._shards = [ranks.index(rank) % count for rank in range(len(ranks))]
        self._own, self._longest = self._lengths[self._shards[_group.index()]], max(map(sum, self._lengths))
        self._like = {"dtype": tensors[0].dtype, "device": _group.device_for(tensors[0])}

    def _pieces(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        return list(map(_buckets.data_of, itertools.compress(_compat.local_parts(tensors), self._own)))

    def gather(self, tensors: Sequence[Tensor]) -> Tensor:
        own = torch.empty(self._longest, **self._like)
        if pieces := self._pieces(tensors):
            own[: sum(self._own)] = _buckets.flat_of(pieces)
        received = [torch.empty_like(own) for _ in self._shards] if _group.index() == 0 else None
        dist.gather(own, received, dst=0)
        if received is None:
            return own[:0]
        shards = (
            torch.split(received[self._shards.index(shard)][: sum(lengths)], lengths)
            for shard, lengths in enumerate(self._lengths)
        )
        return _compat.concatenated(_buckets.interleaved(*shards)).to(tensors[0].device)

    def scatter(self, tensors: Sequence[Tensor], flat: Tensor | None) -> None:
        own, sent = torch.empty(self._longest, **self._like), None
        if flat is not None:
            count, whole = len(self._lengths), flat.to(**self._like)
            pieces = torch.split(whole, _buckets.interleaved(*self._lengths))
            shards = [
                _compat.concatenated([*pieces[shard::count], own[sum(lengths) :]])
                for shard, lengths in enumerate(self._lengths)
            ]
            sent = [shards[shard] for shard in self._shards]
        dist.scatter(own, sent, src=0)
        if targets := self._pieces(tensors):
            _buckets.fill(targets, own[: sum(self._own)].to(targets[0].device))


def _shard_length(shape: torch.Size, shard: int, count: int) -> int:
    rows = -(-shape[0] // count)
    return max(min(rows, shape[0] - shard * rows), 0) * math.prod(shape[1:])


def _runs_of(tensors: Sequence[Any]) -> list[tuple[slice, _Single]]:
    """Splits a bucket into neighbors that are moved together."""

    def kind_of(index: int) -> tuple[type[_Single], Any]:
        tensor = tensors[index]
        if not is_dtensor(tensor):
            return (_Replicated, None) if _buckets.is_ordinary(tensor) else (_Single, index)
        is_by_rows = tensor.placements[-1].is_shard(0) and tensor.numel() and not tensor.is_complex()
        return (_ByRows, tensor.device_mesh) if is_by_rows else (_Single, index)

    runs = []
    for (kind, _), indices in itertools.groupby(range(len(tensors)), kind_of):
        first, *others = indices
        part = slice(first, first + 1 + len(others))
        runs.append((part, kind(tensors[part])))
    return runs
