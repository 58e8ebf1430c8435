"""Computes the update of a sharded model on the leader's device, in a whole copy of its parameters."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from ..._state._layout import Flat, FlatLayout
from ..._state._packer import Correction, Packer
from ..._windlass import Client
from .. import _buckets
from .._model._device_packer import TorchDevicePacker
from .._model._packer import has_room

if TYPE_CHECKING:
    from ._replica import IslandReplica


class ShardedPacker(Packer):
    """A packer that gathers one tensor at a time to the host, and needs no more memory on the device."""

    _replica: "IslandReplica"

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
    pieces, digest = Packer.pieces, Packer.digest

    def __init__(
        self, replica: "IslandReplica", layout: FlatLayout, indices: Mapping[str, int], client: Client
    ) -> None:
        with torch.inference_mode(False):
            shards = replica.tensors_named(indices)
            self._whole = [torch.empty(t.shape, dtype=t.dtype, device=t.device) for t in shards]
        super().__init__(replica, layout, indices, client)

    def regrouped(self) -> TorchDevicePacker:
        return self

    def _tensors(self) -> list[Tensor]:
        if not self._traits:
            self._regroup(self._whole)
            self._traits = _buckets.traits(self._whole)
        return self._whole

    def subtract(self, update: Flat, base: Flat, correction: Correction) -> float:
        self._replica.gather(self.indices, self._whole)
        return super().subtract(update, base, correction)

    def differs(self, base: Flat) -> bool:
        self._replica.gather(self.indices, self._whole)
        return super().differs(base)

    def merge_reply(self, values: Flat, sent: Flat, local_weight: float | None) -> None:
        self._replica.gather(self.indices, self._whole)
        super().merge_reply(values, sent, local_weight)
