"""Copies the tensors of a PyTorch model bucket by bucket."""

import operator
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from ..._state import _tree
from ..._state._layout import Flat, FlatLayout
from ..._state._measures import is_finite
from ..._state._memory import HostMemory
from ..._state._packer import Packer, resized
from ..._windlass import Client
from .. import _buckets, _transfer
from .._codecs import has_room

if TYPE_CHECKING:
    from ._replica import TorchReplica

_is_cpu = operator.attrgetter("is_cpu")


class TorchPacker(Packer):
    """A packer whose work in Python does not grow with the number of small tensors."""

    _replica: "TorchReplica"

    def __init__(self, replica: "TorchReplica", layout: FlatLayout, indices: Mapping[str, int]) -> None:
        super().__init__(replica, layout, indices)
        self._traits: list[Any] = []
        # The tensors of each bucket, and its place.
        self._buckets: list[tuple[slice, slice]] = []
        # The tensors' addresses, and a view of each by its start if all are flat float32 on the CPU.
        self._may_view, self._addresses = False, list[int]()
        self._views: dict[int, Flat] = {}
        # The buffer that was last written, and its part for each view.
        self._source: tuple[Flat | None, list[Flat]] = None, []

    def _tensors(self) -> list[Tensor]:
        tensors = self._replica.tensors_named(self.indices)
        if (traits := _buckets.traits(tensors)) != self._traits:
            self._regroup(tensors)
            self._traits = traits
        return tensors

    def _regroup(self, tensors: list[Tensor]) -> None:
        places = [self._layout.slices[index] for index in self.indices.values()]
        for name, tensor, place in zip(self.indices, tensors, places, strict=True):
            if tensor.numel() * (1 + tensor.is_complex()) != place.stop - place.start:
                raise resized(name)
        gaps = {index for index in range(1, len(places)) if places[index].start != places[index - 1].stop}
        buckets = (bucket for bucket in _buckets.buckets_of(tensors, gaps) if tensors[bucket.start].numel())
        self._buckets = [(b, slice(places[b.start].start, places[b.stop - 1].stop)) for b in buckets]
        self._may_view = all(
            t.is_cpu and t.dtype == torch.float32 and _buckets.is_ordinary(t) for t in tensors
        )
        self._addresses, self._views = [], {}
        self.forget_base()

    def _contents(self, tensors: list[Tensor]) -> Iterator[tuple[list[Tensor], slice]]:
        """Yields real tensors for each bucket. Writing to them does not invalidate a retained graph."""
        for bucket, place in self._buckets:
            group = list(map(_buckets.data_of, tensors[bucket]))
            yield [torch.view_as_real(group[0].resolve_conj())] if group[0].is_complex() else group, place

    def _host_views(self, tensors: list[Tensor]) -> dict[int, Flat]:
        """Returns nothing unless the buckets' copies can be avoided."""
        if not self._may_view:
            return {}
        if (addresses := list(map(Tensor.data_ptr, tensors))) != self._addresses:
            starts = (self._layout.slices[index].start for index in self.indices.values())
            are_flat = all(tensor.is_contiguous() and not tensor.data_ptr() % 4 for tensor in tensors)
            arrays = (tensor.detach().numpy().reshape(-1) for tensor in tensors)
            self._addresses, self._source = addresses, (None, [])
            self._views = dict(zip(starts, arrays, strict=True)) if are_flat else {}
        return self._views

    def _download(self, tensors: list[Tensor]) -> dict[int, Tensor]:
        groups = {place.start: group for group, place in self._contents(tensors)}
        return dict(zip(groups, _transfer.download_flat(list(groups.values())), strict=True))

    def pieces(self) -> dict[int, Flat]:
        if views := self._host_views(tensors := self._tensors()):
            return views
        pieces = {start: flat.float() for start, flat in self._download(tensors).items()}
        # Tensors that are mapped from a safetensors file may be misaligned.
        return {
            start: (flat.clone() if flat.data_ptr() % 4 else flat).numpy() for start, flat in pieces.items()
        }

    def digest(self) -> str:
        if not self.indices:
            return ""
        return _tree.digest(
            flat.view(torch.uint8).numpy() for flat in self._download(self._tensors()).values()
        )

    def write(self, flat: Flat) -> None:
        if self.indices:
            with self._replica.writing(self.indices, tensors := self._tensors()):
                self._write(tensors, flat)

    def _write(self, tensors: list[Tensor], flat: Flat) -> None:
        if views := self._host_views(tensors):
            if self._source[0] is not flat:
                self._source = flat, [flat[start : start + view.size] for start, view in views.items()]
            # This consumes the iterator without a loop in Python.
            deque(map(np.copyto, views.values(), self._source[1]), maxlen=0)
            return
        for group, place in self._contents(tensors):
            _transfer.upload_flat(group, torch.from_numpy(flat[place]))

    def edited(self, base: Flat) -> str | None:
        tensors = self._tensors() if self.indices else []
        if all(map(_is_cpu, tensors)):
            pairs = ((_buckets.flat_of(group), base[place]) for group, place in self._contents(tensors))
            if all(np.array_equal(flat.float().numpy(), expected) for flat, expected in pairs):
                return None
        return super().edited(base)

    def buckets(self) -> tuple[list[Tensor], list[slice]]:
        """Returns the tensors, and which of them each bucket has."""
        tensors = self._tensors()
        return tensors, [bucket for bucket, _ in self._buckets]

    def begin_encoding(self, update: Flat) -> tuple[list[Tensor], Callable[[int, Tensor], Tensor]]:
        """Returns where each bucket of the next push belongs, and what turns a flat bucket into that."""
        return [torch.from_numpy(update[place]) for _, place in self._buckets], lambda _, flat: flat.float()

    def _gradients(self) -> Iterator[Tensor]:
        tensors, buckets = self.buckets()
        return (_buckets.real_flat_of(_buckets.gradients_of(tensors[bucket])) for bucket in buckets)

    def _start_download(self, update: Flat, flats: Iterator[Tensor]) -> _transfer.Filling:
        targets, encode = self.begin_encoding(update)
        return _transfer.Filling((targets[index], encode(index, flat)) for index, flat in enumerate(flats))

    def read_gradients(self, update: Flat) -> bool:
        self._start_download(update, self._gradients()).wait()
        return all(is_finite(update[span]) for span in self.spans)

    def allocate(self, client: Client) -> HostMemory:
        return _transfer.PinnedMemory(client, 4 * self._layout.size, self._tensors())

    def on_device(self, client: Client, copies: int, workers: int) -> Packer:
        from ._device_packer import TorchDevicePacker

        sizes: dict[torch.device, list[int]] = {}
        for group, place in self._contents(self._tensors()):
            if not group[0].is_cpu:
                sizes.setdefault(group[0].device, []).append(4 * (place.stop - place.start))
        copies += TorchDevicePacker.copies_for_codecs(client)
        if sizes and all(has_room(device, own, copies, workers) for device, own in sizes.items()):
            return TorchDevicePacker(self._replica, self._layout, self.indices, client)
        return self
