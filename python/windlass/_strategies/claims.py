"""Hands out the batches of an epoch to whichever worker asks first, for `--balance`."""

import contextlib
import os
import struct
from collections import defaultdict

from .._runtime._connection import Connection
from .store import CoordinatorStore

# A claim in a worker's file: the training, the epoch, and the number that it has drawn.
_CLAIM = struct.Struct("<3q")
# An entry of a post: an epoch, and how many numbers the worker has drawn in it.
_COUNT = struct.Struct("<2q")
# A post covers this many of a worker's latest epochs. Several loaders may be in progress at once.
_POSTED_EPOCHS = 4
# A recovery loses what the workers have posted, so the wait for their first posts must end.
_START_SECONDS = 120


class Claims:
    """The numbers that this worker has drawn in each epoch of one training. No other worker has the same.

    Every worker posts how many it has drawn, and gets the counts of all in the same request. Their sum is the
    next number. A worker keeps its numbers across restarts, so the coordinator needs no memory of them.
    """

    def __init__(self, connection: Connection, training: int) -> None:
        link = connection.launcher
        self._client, self._store = connection.client, CoordinatorStore(connection)
        self._training, self._key = training, f"claims of training {training}"
        self._path = link.directory / f"worker-{link.rank}-of-{link.size}.claims"
        self._file: int | None = None
        self.own = defaultdict[int, list[int]](list)
        # Each worker's latest post, which stands in for one that a recovery has lost.
        self._posts: dict[int, dict[int, int]] = {}
        with contextlib.suppress(OSError):
            saved = self._path.read_bytes()
            for stage, epoch, number in _CLAIM.iter_unpack(saved[: len(saved) - len(saved) % _CLAIM.size]):
                if stage == training:
                    self.own[epoch].append(number)
        self._client.post(self._key, self._post())

    def draw(self, epoch: int, count: int) -> bool:
        """Adds this many consecutive numbers to `own`. Returns False if the others are far past the epoch."""
        if not self._posts:
            # In a run that resumes, a worker that is still starting has numbers too.
            self._store.exchange(self._key, self._post(), _START_SECONDS)
        for rank, post in enumerate(self._client.post(self._key, self._post(epoch, count))):
            if post:
                self._posts[rank] = dict(_COUNT.iter_unpack(post))
        if any(min(counts) > epoch for counts in self._posts.values()):
            return False
        end = sum(counts.get(epoch, 0) for counts in self._posts.values())
        numbers = range(end - count, end)
        self.own[epoch] += numbers
        # A full disk does not stop training.
        with contextlib.suppress(OSError):
            if self._file is None:
                self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
            os.write(self._file, b"".join(_CLAIM.pack(self._training, epoch, number) for number in numbers))
        return True

    def _post(self, epoch: int = 0, added: int = 0) -> bytes:
        last = max([epoch, *self.own])
        epochs = range(last - _POSTED_EPOCHS + 1, last + 1)
        return b"".join(_COUNT.pack(e, len(self.own.get(e, ())) + added * (e == epoch)) for e in epochs)
