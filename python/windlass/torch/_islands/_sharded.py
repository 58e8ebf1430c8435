"""Computes the update of a sharded model on the leader's device, in a whole copy of its parameters."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from ..._state import _tree
from ..._state._layout import Flat, FlatLayout
from ..._state._packer import Correction, Packer, joined, resized
from ..._windlass import Client
from .. import _buckets, _compat, _transfer
from .._codecs import has_room
from .._model._device_packer import TorchDevicePacker

if TYPE_CHECKING:
    from ._replica import IslandReplica


class ShardedPacker(Packer):
    """A packer that gathers one bucket at a time to the host, and needs no more memory on the device."""

    _replica: "IslandReplica"

    def __init__(self, replica: "IslandReplica", layout: FlatLayout, indices: Mapping[str, int]) -> None:
        super().__init__(replica, layout, indices)
        self._places = [layout.slices[index] for index in indices.values()]
        lengths = _buckets.lengths_of(replica.tensors_named(indices))
        for name, length, place in zip(indices, lengths, self._places, strict=True):
            if length != place.stop - place.start:
                raise resized(name)
        # The spans of each bucket, by its first tensor.
        self._spans: dict[int, list[slice]] = {}

    def _spans_of(self, bucket: slice) -> list[slice]:
        if bucket.start not in self._spans:
            self._spans[bucket.start] = joined(self._places[bucket])
        return self._spans[bucket.start]

    def pieces(self) -> dict[int, Flat]:
        gathered = self._replica.gathered(self.indices) if self.indices else ()
        downloads = [
            (bucket, _transfer.Download([_buckets.real_flat_of([flat])])) for bucket, flat in gathered
        ]
        pieces: dict[int, Flat] = {}
        for bucket, download in downloads:
            flat, spans = download.wait()[0].float(), self._spans_of(bucket)
            parts = torch.split(flat, [span.stop - span.start for span in spans])
            pieces |= {span.start: part.numpy() for span, part in zip(spans, parts, strict=True) if len(part)}
        return pieces

    def digest(self) -> str:
        return _tree.digest(self.pieces().values())

    def write(self, flat: Flat) -> None:
        tensors = self._replica.tensors_named(self.indices)

        def flat_of(bucket: slice) -> Tensor:
            first, parts = (
                tensors[bucket.start],
                [torch.from_numpy(flat[span]) for span in self._spans_of(bucket)],
            )
            own = _compat.flattened(parts)
            own = torch.view_as_complex(own.clone().view(-1, 2)) if first.is_complex() else own
            _transfer.upload([copy := torch.empty(len(own), dtype=first.dtype, device=first.device)], [own])
            return copy

        self._replica.scatter(self.indices, flat_of)

    def on_device(self, client: Client, copies: int, workers: int) -> Packer:
        tensors = self._replica.tensors_named(self.indices)
        if not tensors or any(tensor.is_cpu for tensor in tensors):
            return self
        sizes = [4 * tensor.numel() for tensor in tensors]
        copies += 1 + TorchDevicePacker.copies_for_codecs(client)
        if not has_room(tensors[0].device, sizes, copies, workers):
            return self
        return ShardedDevicePacker(self._replica, self._layout, self.indices, client)


class ShardedDevicePacker(TorchDevicePacker):
    """Works on whole copies. It gathers them before it reads, and `IslandReplica.writing` scatters them."""

    _replica: "IslandReplica"

    def __init__(
        self, replica: "IslandReplica", layout: FlatLayout, indices: Mapping[str, int], client: Client
    ) -> None:
        with torch.inference_mode(False):
            shards = replica.tensors_named(indices)
            self._whole = [torch.empty(t.shape, dtype=t.dtype, device=t.device) for t in shards]
        super().__init__(replica, layout, indices, client)
        self._on_host = ShardedPacker(replica, layout, indices)

    def pieces(self) -> dict[int, Flat]:
        return self._on_host.pieces()

    def digest(self) -> str:
        return self._on_host.digest()

    def _gather(self) -> None:
        for bucket, flat in self._replica.gathered(self.indices):
            _buckets.fill(self._whole[bucket], flat)

    def regrouped(self) -> TorchDevicePacker:
        return self

    def _tensors(self) -> list[Tensor]:
        if not self._traits:
            self._regroup(self._whole)
            self._traits = _buckets.traits(self._whole)
        return self._whole

    def subtract(self, update: Flat, base: Flat, correction: Correction) -> float:
        self._gather()
        return super().subtract(update, base, correction)

    def edited(self, base: Flat) -> str | None:
        self._gather()
        return super().edited(base)

    def merge_reply(self, values: Flat, sent: Flat, local_weight: float | None) -> None:
        self._gather()
        super().merge_reply(values, sent, local_weight)
