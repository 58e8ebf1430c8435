"""Allocates the buffers of an exchange in memory that the servers on this node read and write directly."""

import os
import weakref

import numpy as np
from numpy.typing import NDArray

from .._windlass import Arena, Client

# A smaller buffer is copied in less time than it takes to describe.
SHARED_BYTES_MIN = 1 << 20

_arenas = weakref.WeakSet[Arena]()


def _make_private() -> None:
    for arena in _arenas:
        arena.make_private()


os.register_at_fork(after_in_child=_make_private)


class HostMemory:
    """Zeroed bytes, which are in an arena if they are many and a server is on this node."""

    def __init__(self, client: Client, size: int) -> None:
        self.arena = client.arena(size) if size >= SHARED_BYTES_MIN else None
        if self.arena is not None:
            _arenas.add(self.arena)
        self.array: NDArray[np.uint8] = np.zeros(size, np.uint8) if self.arena is None else self.arena.array()

    def after_exchange(self) -> None:
        """Call this before a device reaches the memory again."""
