"""Locks that the workers share. The operating system releases those of a process that dies."""

import contextlib
import enum
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

from ._journal import wait_for


class Lock(enum.IntEnum):
    """What a lock protects. There is one of each kind for every worker, client or round."""

    # A worker holds this once it has joined the run.
    ALIVE = 0
    # A worker holds this from the start of a round until it has trained its clients.
    BUSY = 1
    # A client's state.
    CLIENT = 2
    # The file of a round's model.
    MODEL = 3


class Locks:
    """POSIX locks on the bytes of one file. Unlike `flock`, they are not inherited by DataLoader workers."""

    def __init__(self, directory: Path) -> None:
        self._file = os.open(directory / "locks", os.O_RDWR | os.O_CREAT, 0o666)

    def acquire(self, kind: Lock, index: int) -> None:
        """Waits for a lock."""
        wait_for(lambda: self.try_acquire(kind, index))

    def try_acquire(self, kind: Lock, index: int) -> bool:
        """Takes a lock, unless another process holds it."""
        return self._apply(fcntl.LOCK_EX | fcntl.LOCK_NB, kind, index)

    def release(self, kind: Lock, index: int) -> None:
        """Releases a lock."""
        self._apply(fcntl.LOCK_UN, kind, index)

    @contextlib.contextmanager
    def holding(self, kind: Lock, index: int) -> Iterator[None]:
        """Holds a lock for the duration of a block."""
        self.acquire(kind, index)
        try:
            yield
        finally:
            self.release(kind, index)

    def is_held(self, kind: Lock, index: int) -> bool:
        """Whether another process holds a lock. This process must not hold it."""
        if not self._apply(fcntl.LOCK_SH | fcntl.LOCK_NB, kind, index):
            return True
        self.release(kind, index)
        return False

    def _apply(self, operation: int, kind: Lock, index: int) -> bool:
        try:
            fcntl.lockf(self._file, operation, 1, index * len(Lock) + kind)
        except (BlockingIOError, PermissionError):
            return False
        return True
