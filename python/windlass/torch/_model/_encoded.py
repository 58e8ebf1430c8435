"""Holds the pushes and pulls of buckets of parameters in the form in which they are sent."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from ..._state._layout import Flat, FlatLayout
from ..._windlass import Client, DeviceVariables
from .._codecs import PATCH_BLOCK_BYTES, Coding, OnDevice, has_twin, part_of, places_of
from .._transfer import PinnedMemory, uploaded


class _Encoding(NamedTuple):
    coding: Coding
    host: Tensor

    def lend(self) -> tuple[str, Any]:
        return self.coding.codec, self.host.numpy()


class _Bucket(NamedTuple):
    place: slice
    device: torch.device
    # These are None if the bucket crosses to the host as float32, in the flat buffer.
    push: _Encoding | None
    pull: _Encoding | None
    # The coding of a pull that consists of patches.
    patch: Coding | None


class EncodedBuckets:
    """The buckets that a device encodes or decodes, and their memory on the host."""

    def __init__(
        self, client: Client, layout: FlatLayout, buckets: list[list[int]], firsts: list[Tensor]
    ) -> None:
        """Takes the indices of each bucket's variables, and its first tensor."""
        self._client, codecs = client, client.parameter_codecs()
        lengths = [[layout.slices[i].stop - layout.slices[i].start for i in bucket] for bucket in buckets]
        pushes, pulls = (
            [
                _coding({codecs[index][way] for index in bucket}, own)
                for bucket, own in zip(buckets, lengths, strict=True)
            ]
            for way in (0, 1)
        )
        patches = [pull if pull is not None and pull.codec == "int4" else None for pull in pulls]
        codings = [*pushes, *(None if patch else pull for pull, patch in zip(pulls, patches, strict=True))]
        places = places_of([0 if coding is None else coding.nbytes for coding in codings])
        self._memory = PinnedMemory(client, places[-1].stop, firsts if any(codings) else [])
        encodings = [
            None if c is None else _Encoding(c, torch.from_numpy(self._memory.array[p]))
            for c, p in zip(codings, places, strict=True)
        ]
        spans = (slice(layout.slices[bucket[0]].start, layout.slices[bucket[-1]].stop) for bucket in buckets)
        devices = (first.device for first in firsts)
        self._buckets = list(map(_Bucket, spans, devices, encodings, encodings[len(buckets) :], patches))
        described = [
            (indices, own, b.push and b.push.lend(), b.pull and b.pull.lend(), b.patch is not None)
            for indices, own, b in zip(buckets, lengths, self._buckets, strict=True)
        ]
        self._variables = client.device_variables(described) if any(pushes) or any(pulls) else None
        self._residual: OnDevice | None = None
        # The latest pull of the buckets that get patches, and whether the host lacks that of any bucket.
        self._reference, self._has_reply = OnDevice({}), False

    @staticmethod
    def copies(client: Client) -> int:
        """Returns the copies of the parameters that residuals and patches take on the device."""
        pushes, pulls = map(set, zip(*client.parameter_codecs(), strict=True))
        return 2 * bool(pushes & {"int8", "int4"}) + ("int4" in pulls)

    def begin_encoding(self, update: Flat) -> tuple[list[Tensor], Callable[[int, Tensor], Tensor]]:
        """Like `TorchPacker.begin_encoding`."""
        has_residual = any(bucket.push and bucket.push.coding.has_residual for bucket in self._buckets)
        carried = self._client.push_residual(self._variables) if has_residual and self._variables else None
        self._residual = new = OnDevice({}) if has_residual else None
        self._memory.after_exchange()

        def encode(index: int, flat: Tensor) -> Tensor:
            place, device, push, _, _ = self._buckets[index]
            if push is None:
                return flat.float()
            encoded, residual = push.coding.encode(flat, part_of(carried, place, device))
            if new is not None and residual is not None:
                new.flats[place.start] = residual
            return encoded

        return [b.push.host if b.push else torch.from_numpy(update[b.place]) for b in self._buckets], encode

    def begin_exchange(self, values: Flat) -> tuple[DeviceVariables, Any] | None:
        """Like `DevicePacker.begin_exchange`."""
        if not self._has_reply:
            self._upload_reference(values)
        residual, self._residual, self._has_reply = self._residual, None, True
        return None if self._variables is None else (self._variables, residual)

    def _upload_reference(self, values: Flat) -> None:
        # A pull may write to the buffer, so the upload must not read it later.
        patched = (bucket for bucket in self._buckets if bucket.patch is not None)
        self._reference = OnDevice(
            {b.place.start: uploaded(torch.from_numpy(values[b.place].copy()), b.device) for b in patched}
        )

    def reply(self, values: Flat) -> Iterator[Tensor]:
        """Yields the latest pull of each bucket, on its device."""
        self._receive(values)
        return (self._pulled(bucket, values) for bucket in self._buckets)

    def _pulled(self, bucket: _Bucket, values: Flat) -> Tensor:
        if self._has_reply and bucket.patch is not None:
            return self._reference.flats[bucket.place.start]
        if self._has_reply and bucket.pull is not None:
            return bucket.pull.coding.decode(uploaded(bucket.pull.host, bucket.device))
        return uploaded(torch.from_numpy(values[bucket.place]), bucket.device)

    def _receive(self, values: Flat) -> None:
        """Applies the patches that have arrived."""
        self._memory.after_exchange()
        if self._variables is None or not (flats := self._reference.flats):
            return
        if (patches := self._variables.take_patches(self._reference, values)) is None:
            return self._upload_reference(values)
        patched = [(bucket, bucket.patch) for bucket in self._buckets if bucket.patch is not None]
        places = places_of([patch.blocks * PATCH_BLOCK_BYTES for _, patch in patched])
        for layer in np.reshape(patches, (-1, places[-1].stop)):
            for (bucket, patch), place in zip(patched, places, strict=True):
                change = patch.decode_patch(uploaded(torch.from_numpy(layer[place]), bucket.device))
                flats[bucket.place.start] = change.add_(flats[bucket.place.start])

    def restore(self, values: Flat) -> None:
        """Writes the latest pull to the flat buffer, which later pulls then start from."""
        if self._has_reply:
            self._receive(values)
            for bucket in (bucket for bucket in self._buckets if bucket.pull or bucket.patch):
                OnDevice({bucket.place.start: self._pulled(bucket, values)}).download_into(values)
        self._reference, self._has_reply = OnDevice({}), False


def _coding(codecs: set[str], lengths: list[int]) -> Coding | None:
    (codec, *others) = codecs
    return Coding(codec, lengths) if has_twin(codec) and codec != "f32" and not others else None
