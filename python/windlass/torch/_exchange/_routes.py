"""Takes buckets of gradients to the memory in which they are averaged, and their means back.

A route belongs to one `GradientLayout`, and keeps its memory from one exchange to the next.
"""

import abc
import functools
import operator
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..._state._memory import HostMemory
from ..._state._replica import Loss
from ..._strategies.average import Average, Bucket
from ..._windlass import Client
from .. import _buckets
from .._codecs import Coding, OnDevice, has_room, has_twin, part_of, places_of
from .._compat import copy_each, owns_memory, unflattened
from .._transfer import DownloadQueue, PinnedMemory, Producers, uploaded
from ._flat import GradientLayout, flatten

is_sparse = operator.attrgetter("is_sparse")


class Route(abc.ABC):
    """The buckets of one exchange after the other. They are put, and arrive on the host, in order."""

    # The gradients' new residual, if a device computes one. It is complete when all buckets have arrived.
    residual: OnDevice | None = None
    # The loss of the exchange, which is on the host once the first bucket is.
    loss: Loss | None = None

    def __init__(self, layout: GradientLayout) -> None:
        self.layout = layout
        self._lengths = [layout.lengths[bucket] for bucket in layout.buckets]

    @abc.abstractmethod
    def begin(self, loss: Loss | None) -> None:
        """Begins an exchange."""

    @abc.abstractmethod
    def put(self, index: int, gradients: list[Tensor], may_overwrite: bool) -> None:
        """Adds the next bucket. With `may_overwrite`, the mean may be written straight into a gradient."""

    @abc.abstractmethod
    def take_arrived(self) -> list[Bucket]:
        """Returns the next buckets that are on the host, without waiting."""

    def take_rest(self) -> Iterator[list[Bucket]]:
        """Yields the remaining buckets as they arrive."""
        yield self.take_arrived()

    @abc.abstractmethod
    def mean(self, index: int) -> Tensor:
        """Returns the flat mean of a bucket on its device, after the exchange."""

    def store(self, index: int, gradients: list[Tensor]) -> None:
        """Copies that mean into dense gradients."""
        _buckets.fill(gradients, self.mean(index))

    def is_in_place(self, index: int) -> bool:
        """Whether the exchange itself overwrites this bucket's gradient."""
        return False

    def end(self) -> None:  # noqa: B027, optional
        """Called when the means have been stored."""


def route_for(layout: GradientLayout, strategy: Average) -> Route:
    """Returns a new route."""
    if layout.is_on_host:
        return HostRoute(layout, strategy.client)
    return DeviceRoute(layout, strategy.client, strategy.launcher.workers_per_gpu)


class HostRoute(Route):
    """The route of gradients on the CPU. A large one is averaged in place, and the others in an arena.

    Moving large gradients to the arena gains little, and the heap would keep the memory that they leave.
    """

    def __init__(self, layout: GradientLayout, client: Client) -> None:
        super().__init__(layout)
        are_copied = (b.stop - b.start > 1 or layout.dtypes[b.start] != "float32" for b in layout.buckets)
        places = places_of(list(map(operator.mul, map(sum, self._lengths), are_copied)))
        floats = HostMemory(client, 4 * places[-1].stop if places else 0).array.view(np.float32)
        self._shared = [floats[place] for place in places]
        self._staging: dict[int, tuple[Tensor, list[Tensor]]] = {}
        # The flat buckets so far, how many have been taken, and those that are gradients, by address.
        self._flats: list[Tensor] = []
        self._taken, self._in_place = 0, dict[int, int]()

    def begin(self, loss: Loss | None) -> None:
        self.loss, self._flats, self._taken, self._in_place = loss, [], 0, {}

    def put(self, index: int, gradients: list[Tensor], may_overwrite: bool) -> None:
        only = gradients[0]
        if len(gradients) == 1 and may_overwrite and _owns_flat_memory(only):
            if self._in_place.setdefault(only.data_ptr(), index) == index:
                return self._flats.append(only.detach().view(-1))
        if not any(map(is_sparse, gradients)) and _buckets.is_ordinary(only):
            flat, parts = self._staging_of(index)
            with torch.no_grad():
                copy_each(parts, gradients)
            return self._flats.append(flat)
        self._flats.append(flatten(_buckets.flat_of(gradients)).clone())

    def _staging_of(self, index: int) -> tuple[Tensor, list[Tensor]]:
        if index not in self._staging:
            with torch.inference_mode(False):
                shared, size = self._shared[index], sum(self._lengths[index])
                flat = torch.from_numpy(shared if len(shared) else np.empty(size, np.float32))
                self._staging[index] = (
                    flat,
                    unflattened(flat, self.layout.parameters[self.layout.buckets[index]]),
                )
        return self._staging[index]

    def take_arrived(self) -> list[Bucket]:
        first, self._taken = self._taken, len(self._flats)
        return [(self._flats[index].numpy(), self._lengths[index]) for index in range(first, self._taken)]

    def mean(self, index: int) -> Tensor:
        return self._flats[index]

    def store(self, index: int, gradients: list[Tensor]) -> None:
        flat, parts = self._staging.get(index, (None, []))
        if flat is self._flats[index]:
            return copy_each(gradients, parts)
        super().store(index, gradients)

    def is_in_place(self, index: int) -> bool:
        return index in self._in_place.values()

    def end(self) -> None:
        self._flats = []


def _owns_flat_memory(gradient: Tensor) -> bool:
    return gradient.dtype == torch.float32 and owns_memory(gradient) and gradient.is_contiguous()


class EncodedBucket:
    """A bucket of gradients that its device encodes, and whose mean it decodes, if it has those codecs."""

    def __init__(self, codecs: tuple[str, str], lengths: list[int]) -> None:
        self._lengths = lengths
        self.push, self._pull = (Coding(c if all(map(has_twin, codecs)) else "f32", lengths) for c in codecs)
        self._is_in_place = self._pull.codec == self.push.codec
        # The sizes of the gradients on the host, and of their mean unless it overwrites them.
        self.sizes = self.push.nbytes, 0 if self._is_in_place else self._pull.nbytes

    def lend(self, sent: Tensor, mean: Tensor) -> Bucket:
        """Describes host memory of those sizes to the client."""
        if not self._is_in_place:
            return (self.push.codec, sent.numpy()), self._lengths, (self._pull.codec, mean.numpy())
        if self.push.codec == "f32":
            return sent.numpy().view(np.float32), self._lengths
        return (self.push.codec, sent.numpy()), self._lengths, None

    def mean(self, sent: Tensor, mean: Tensor, device: torch.device) -> Tensor:
        """Returns the flat mean on the device. The memory must not change until it has been uploaded."""
        return self._pull.decode(uploaded(sent if self._is_in_place else mean, device))


class DeviceRoute(Route):
    """The route of gradients on devices, which encode them straight into the memory that is exchanged."""

    def __init__(self, layout: GradientLayout, client: Client, workers_per_gpu: int) -> None:
        super().__init__(layout)
        self._client, self._first_parameters = client, [layout.parameters[b.start] for b in layout.buckets]
        codecs = (client.reduce_codecs(layout.dtypes[bucket.start]) for bucket in layout.buckets)
        self._buckets = list(map(EncodedBucket, codecs, self._lengths))
        if self._buckets and self._buckets[0].push.has_residual and not self._has_room(workers_per_gpu):
            self._buckets = [EncodedBucket(("f32", "f32"), lengths) for lengths in self._lengths]
        self._places = places_of(list(map(sum, self._lengths)))
        sent, means = zip(*(bucket.sizes for bucket in self._buckets), strict=True)
        # Neighbors in an arena are lent together, so the only gaps are those that floats need to be aligned.
        places = places_of([4, *(size + -size % 4 for size in (*sent, *means))])
        self._memory = PinnedMemory(client, places[-1].stop, layout.parameters)
        loss, *parts = (self._memory.array[place] for place in places)
        self._loss = torch.from_numpy(loss.view(np.float32))
        hosts = [torch.from_numpy(part[:size]) for part, size in zip(parts, (*sent, *means), strict=True)]
        self._hosts = list(zip(hosts[: len(sent)], hosts[len(sent) :], strict=True))
        self._queue = DownloadQueue()
        # The number of buckets that have arrived, which is negative while the loss has not.
        self._arrived = 0
        self._carried: Any = None

    def _has_room(self, workers: int) -> bool:
        """Whether the devices can hold the old residual and the new one."""
        sizes: dict[torch.device, list[int]] = {}
        for first, lengths in zip(self._first_parameters, self._lengths, strict=True):
            if not first.is_cpu:
                sizes.setdefault(first.device, []).append(4 * sum(lengths))
        work = "encodes this worker's gradients"
        return all(has_room(device, own, 2, workers, work) for device, own in sizes.items())

    def begin(self, loss: Loss | None) -> None:
        self._queue, self._arrived, self.loss = DownloadQueue(), 0, loss
        if isinstance(loss, Tensor):
            # The loss arrives with the first gradients, which saves a wait for the GPU.
            self._queue.put([loss], self._loss, lambda own: own[0].float().reshape(1))
            self._arrived, self.loss = -1, self._loss
        if self._buckets[0].push.has_residual:
            self._carried, self.residual = self._client.reduce_residual(self.layout.lengths), OnDevice({})

    def put(self, index: int, gradients: list[Tensor], may_overwrite: bool) -> None:
        self._queue.put(gradients, self._hosts[index][0], functools.partial(self._encode, index))

    def _encode(self, index: int, gradients: Sequence[Tensor]) -> Tensor:
        flat, place = _buckets.flat_of(gradients), self._places[index]
        flat = flatten(flat) if flat.is_complex() else flat
        encoded, residual = self._buckets[index].push.encode(flat, part_of(self._carried, place, flat.device))
        if self.residual is not None and residual is not None and len(residual):
            self.residual.flats[place.start] = residual
        return encoded

    def take_arrived(self) -> list[Bucket]:
        return self._lend(self._queue.take_arrived())

    def take_rest(self) -> Iterator[list[Bucket]]:
        return map(self._lend, self._queue.take_rest())

    def _lend(self, count: int) -> list[Bucket]:
        first, self._arrived = max(self._arrived, 0), self._arrived + count
        return [self._buckets[index].lend(*self._hosts[index]) for index in range(first, self._arrived)]

    def mean(self, index: int) -> Tensor:
        self._memory.after_exchange()
        return self._buckets[index].mean(*self._hosts[index], self._first_parameters[index].device)

    def end(self) -> None:
        self._memory.after_exchange()
        self._carried = self.residual = None
        # The next downloads must not overwrite the means before those have been uploaded.
        Producers(*self._first_parameters).mark_ready()
