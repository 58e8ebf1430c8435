"""Delivers point-to-point messages, which are matched by their tags."""

import collections
import struct
import threading
from concurrent.futures import Future

import numpy as np
import torch
import torch.distributed as dist

from .._transfer import Handover
from . import _memory
from ._link import Link
from ._work import resolve

_TAG = struct.Struct("<q")


class Route:
    """The messages from one rank to another within a process group.

    The receiver takes them in the order in which they were sent, and only while it waits for one. It keeps
    those with other tags until the script asks for them.
    """

    def __init__(self, link: Link, group: str, source: int, destination: int) -> None:
        self._source, self._destination = source, destination
        self._channel = link.channel(f"{group} from {source}", [source, destination])
        self._activity = f"passing a message from rank {source} to rank {destination}"
        self._lock = threading.Lock()
        self._arrived = collections.defaultdict[int, list[bytes]](list)
        self._awaited = collections.defaultdict[int, list[tuple[Future[None], torch.Tensor, Handover]]](list)

    def send(self, tensor: torch.Tensor, tag: int, timeout: float) -> Future[bytes]:
        """Queues a message."""
        handover = Handover([tensor])

        def run() -> bytes:
            data = handover.run(_memory.read, tensor)
            return self._pass(b"".join([_TAG.pack(tag), data.data]), timeout)

        return self._channel.lane.submit(run)

    def receive(self, tensor: torch.Tensor, tag: int, timeout: float) -> Future[None]:
        """Fills a tensor with the next message that has this tag."""
        future: Future[None] = Future()
        with self._lock:
            self._awaited[tag].append((future, tensor, Handover([tensor])))
        self._deliver(tag)
        self._channel.lane.submit(lambda: self._take_until(future, tag, timeout))
        return future

    def _pass(self, message: bytes, timeout: float) -> bytes:
        receivers = [self._destination]
        parts = self._channel.run(lambda group: group.gather(message, receivers, self._activity), timeout)
        return max(parts, key=len)

    def _take_until(self, future: Future[None], awaited_tag: int, timeout: float) -> None:
        while self._is_awaited(future, awaited_tag):
            try:
                message = self._pass(b"", timeout)
            except Exception as error:
                # Earlier requests have ended, so this one is first in line.
                with self._lock:
                    self._awaited[awaited_tag].pop(0)
                return future.set_exception(error)
            (tag,) = _TAG.unpack_from(message)
            with self._lock:
                self._arrived[tag].append(message)
            self._deliver(tag)

    def _is_awaited(self, future: Future[None], tag: int) -> bool:
        with self._lock:
            return any(awaited is future for awaited, *_ in self._awaited.get(tag, ()))

    def _deliver(self, tag: int) -> None:
        with self._lock:
            if not (self._arrived.get(tag) and self._awaited.get(tag)):
                return
            message, (future, tensor, handover) = self._arrived[tag].pop(0), self._awaited[tag].pop(0)
            # A script may use each tag only once.
            for queues in self._arrived, self._awaited:
                if not queues[tag]:
                    del queues[tag]
        resolve(future, lambda: handover.run(self._fill, tensor, message))

    def _fill(self, tensor: torch.Tensor, message: bytes) -> None:
        data = np.frombuffer(message, np.uint8, offset=_TAG.size)
        if len(data) != tensor.nbytes:
            raise dist.DistBackendError(
                f"rank {self._source} has sent {len(data)} bytes, but rank {self._destination} expects "
                f"{_memory.describe(tensor)}, which have {tensor.nbytes}"
            )
        with _memory.writing(tensor) as (out,):
            out[:] = data
