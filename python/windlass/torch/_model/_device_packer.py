"""Computes the update of a PyTorch model on its device. Its loops are the twins of `look_ahead.rs`."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ..._state._layout import Flat, FlatLayout
from ..._state._packer import Correction, DevicePacker
from ..._windlass import Client, DeviceVariables
from .. import _buckets, _transfer
from .._codecs import OnDevice
from ._encoded import EncodedBuckets
from ._packer import TorchPacker

if TYPE_CHECKING:
    from ._replica import TorchReplica


class TorchDevicePacker(TorchPacker, DevicePacker):
    """A packer with fixed buckets. It keeps the base, and any previous step, on the device."""

    def __init__(
        self, replica: "TorchReplica", layout: FlatLayout, indices: Mapping[str, int], client: Client
    ) -> None:
        super().__init__(replica, layout, indices)
        self._client, tensors, variables = client, self._tensors(), list(indices.values())
        self._devices = [tensors[bucket.start].device for bucket, _ in self._buckets]
        buckets = [
            [index for index in variables[bucket] if layout.slices[index].stop > layout.slices[index].start]
            for bucket, _ in self._buckets
        ]
        self._encoded = EncodedBuckets(client, layout, buckets, [tensors[b.start] for b, _ in self._buckets])
        # These have a flat tensor for each bucket, or none. The last is the model at a background push.
        self._base: list[Tensor] = []
        self._previous: list[Tensor] = []
        self._sent: list[Tensor] = []
        self._continues_ahead = False
        self._uploads = _transfer.QueuedWork([])

    @staticmethod
    def copies_for_codecs(client: Client) -> int:
        """Returns how many more copies of the parameters the run's codecs need on the device."""
        return EncodedBuckets.copies(client)

    # A step changes `_previous` in place, so that must never be an inference tensor.
    @torch.inference_mode(False)
    def regrouped(self) -> "TorchDevicePacker":
        if _buckets.traits(self._replica.tensors_named(self.indices)) == self._traits:
            return self
        successor = TorchDevicePacker(self._replica, self._layout, self.indices, self._client)
        if self._previous:
            # A script may move or convert its model for a while, and the servers are still ahead afterward.
            flat = torch.cat([step.cpu() for step in self._previous])
            parts = torch.split(flat, [place.stop - place.start for _, place in successor._buckets])
            successor._previous = list(map(Tensor.to, parts, successor._devices))
        return successor

    def _tensors(self) -> list[Tensor]:
        """The caller has checked them with `regrouped`."""
        return self._replica.tensors_named(self.indices) if self._traits else super()._tensors()

    def forget_base(self) -> None:
        self._base = []

    def wait(self) -> None:
        self._uploads.wait_unless_done()

    def _uploaded(self, flat: Flat) -> list[Tensor]:
        pairs = zip(self._buckets, self._devices, strict=True)
        return [_transfer.uploaded(torch.from_numpy(flat[place]), device) for (_, place), device in pairs]

    # Pulls

    def _write(self, tensors: list[Tensor], flat: Flat) -> None:
        pairs = zip(self._buckets, self._devices, strict=True)
        self._fill(
            tensors, (_transfer.uploaded(torch.from_numpy(flat[p]), device) for (_, p), device in pairs)
        )

    def _fill(self, tensors: list[Tensor], flats: Iterable[Tensor]) -> None:
        self._base = []
        for (group, _), flat in zip(self._contents(tensors), flats, strict=True):
            self._base.append(flat.to(group[0].dtype))
            _buckets.fill(group, self._base[-1])
        self._uploads = _transfer.QueuedWork(self._base)

    def write_reply(self, values: Flat) -> None:
        with self._replica.writing(self.indices, tensors := self._tensors()):
            self._fill(tensors, self._encoded.reply(values))

    def merge_reply(self, values: Flat, sent: Flat, local_weight: float | None) -> None:
        self._base = []
        self._sent = self._sent or self._uploaded(sent)
        with self._replica.writing(self.indices, tensors := self._tensors()):
            for (group, _), reply, old in zip(
                self._contents(tensors), self._encoded.reply(values), self._sent, strict=True
            ):
                self._base.append(pulled := reply.float())
                local = _buckets.flat_of(group).float()
                if local_weight is None:
                    _buckets.fill(group, (local - old).add_(pulled))
                else:
                    _buckets.fill(group, (local * local_weight).add_(pulled * (1 - local_weight)))
        self._uploads = _transfer.QueuedWork(self._base)

    def restore(self, values: Flat, base: Flat, sent: Flat) -> None:
        self.wait()
        self._encoded.restore(values)
        starts = [place.start for _, place in self._buckets]
        if base is not values:
            OnDevice(dict(zip(starts, self._base, strict=False))).download_into(base)
        OnDevice(dict(zip(starts, self._sent, strict=False))).download_into(sent)
        self._sent = []

    # Pushes

    def begin_exchange(self, values: Flat) -> tuple[DeviceVariables, Any] | None:
        exchanged = self._encoded.begin_exchange(values)
        self.wait()
        return exchanged

    def continue_ahead(self) -> None:
        self._continues_ahead = True

    def hold_base(self, base: Flat) -> None:
        if not self._base:
            self._base = self._uploaded(base)
            self._uploads = _transfer.QueuedWork(self._base)

    def edited(self, base: Flat) -> str | None:
        self.hold_base(base)
        buckets = list(zip(self._contents(self._tensors()), self._base, strict=True))
        differ = _transfer.download([(_buckets.flat_of(group) != old).any() for (group, _), old in buckets])
        for (group, place), old in itertools.compress(buckets, differ):
            return self._name_at(place.start + int((_buckets.flat_of(group) != old).byte().argmax()))
        return None

    def begin_encoding(self, update: Flat) -> tuple[list[Tensor], Callable[[int, Tensor], Tensor]]:
        return self._encoded.begin_encoding(update)

    def read_gradients(self, update: Flat) -> bool:
        are_finite: list[Tensor] = []

        def gradients() -> Iterator[Tensor]:
            for flat in self._gradients():
                are_finite.append(flat.isfinite().all())
                yield flat

        return all(self._download_with(update, gradients(), are_finite))

    @torch.inference_mode(False)
    def subtract(self, update: Flat, base: Flat, correction: Correction) -> float:
        self.hold_base(base)
        look_ahead, steps, momentum = correction
        planned = look_ahead.plan(steps, momentum)
        if planned[2] is None:
            self._previous = []
        elif not self._previous:
            look_ahead.forget_step()
            planned = look_ahead.plan(steps, momentum)
            self._previous = [torch.zeros_like(flat, dtype=torch.float32) for flat in self._base]
        sums: list[Tensor] = []
        updates = self._updates(planned, sums)
        if self._continues_ahead:
            updates, self._continues_ahead = self._continuing(updates, self._client.looks_ahead()), False
        product, square = torch.stack(self._download_with(update, updates, sums)).double().sum(0).tolist()
        look_ahead.record(planned, (product, square), momentum)
        return float(square**0.5)

    def _updates(self, planned: tuple[float, float, float | None], sums: list[Tensor]) -> Iterator[Tensor]:
        """Yields the update of each bucket, and appends the sums that `LookAhead.record` needs."""
        factor, previous_lead, lead = planned
        for index, (group, _) in enumerate(self._contents(self._tensors())):
            step = self._base[index].float() - _buckets.flat_of(group).float()
            previous = step if lead is None else self._previous[index]
            sums.append(torch.stack([step.dot(previous), step.dot(step)]))
            if lead is not None:
                self._previous[index], step = step, previous.mul_(-previous_lead).add_(step, alpha=factor)
            elif factor != 1:
                step *= factor
            yield step

    def _continuing(self, updates: Iterator[Tensor], takes_update: bool) -> Iterator[Tensor]:
        self._sent = []
        with self._replica.writing(self.indices if takes_update else (), tensors := self._tensors()):
            for update, (group, _), base in zip(updates, self._contents(tensors), self._base, strict=True):
                if takes_update:
                    _buckets.fill(group, base.float() - update)
                self._sent.append(_buckets.flat_of(group).clone())
                yield update

    def _download_with(self, update: Flat, flats: Iterator[Tensor], results: list[Tensor]) -> list[Tensor]:
        """Encodes each bucket for the next push. Returns the small results that those add to the list."""
        filling = self._start_download(update, flats)
        copies = _transfer.download(results)
        # The results have followed the buckets, so those have arrived.
        filling.wait_unless_done()
        filling.wait()
        return copies
