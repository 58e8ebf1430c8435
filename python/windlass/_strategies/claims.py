"""Hands out the batches of an epoch to whichever worker asks first, for `--balance`."""

import contextlib
import itertools
import os
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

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
# A claim in this epoch records that the script takes incomplete steps.
_MARK_EPOCH = -_POSTED_EPOCHS


class Claims:
    """The numbers that this worker has drawn in each epoch of one training. No other worker has the same.

    Every worker posts how many it has drawn, and gets the counts of all in the same request. Their sum is the
    next number. A worker keeps its numbers across restarts, so the coordinator needs no memory of them.
    """

    def __init__(self, connection: Connection, training: int, is_saved: bool = True) -> None:
        """Workers that always restart together, and then number their epochs from 0, save nothing."""
        link = connection.launcher
        self._client, self._store = connection.client, CoordinatorStore(connection)
        self._training, self._key = training, f"claims of training {training}"
        self._path = (
            link.directory / f"worker-{link.rank}-of-{link.size}.claims" if is_saved else Path(os.devnull)
        )
        self._file: int | None = None
        self._own = defaultdict[int, list[int]](list)
        # Each worker's latest post, which stands in for one that a recovery has lost.
        self._posts: dict[int, dict[int, int]] = {}
        with contextlib.suppress(OSError):
            saved = self._path.read_bytes()
            for stage, epoch, number in _CLAIM.iter_unpack(saved[: len(saved) - len(saved) % _CLAIM.size]):
                if stage == training:
                    self._own[epoch].append(number)
        self._client.post(self._key, self._post())

    def numbers(self, epoch: int, fixed: int, per_step: Callable[[], int], start: int = 0) -> Iterator[int]:
        """Yields this worker's numbers from the index `start` on, and draws more when they are needed.

        The worker also has `fixed` batches without a number. If it accumulates `per_step()` batches, it draws
        enough for a complete step.
        """
        own = self._own[epoch]
        for index in itertools.count(start):
            while index >= len(own):
                if not self._draw(epoch, per_step() - (fixed + len(own)) % per_step()):
                    return
            yield own[index]

    def _draw(self, epoch: int, count: int) -> bool:
        """Returns False if other workers are far past the epoch."""
        if not self._posts:
            # In a run that resumes, a worker that is still starting has numbers too.
            self._store.exchange(self._key, self._post(), _START_SECONDS)
        for rank, post in enumerate(self._client.post(self._key, self._post(epoch, count))):
            if post:
                self._posts[rank] = dict(_COUNT.iter_unpack(post))
        if any(min(counts) > epoch for counts in self._posts.values()):
            return False
        end = sum(counts.get(epoch, 0) for counts in self._posts.values())
        self._keep(epoch, range(end - count, end))
        return True

    def largest(self, name: str, own: int) -> int:
        """Posts a number, and returns the largest that any worker has posted, without waiting for them."""
        return max(int(post or 0) for post in self._client.post(f"{self._key}: {name}", b"%d" % own))

    def has_incomplete_steps(self, is_seen: bool = False) -> bool:
        """Whether any worker has seen the script step at the end of its loader after too few batches."""
        if not self._own[_MARK_EPOCH] and self.largest("incomplete steps", is_seen):
            self._keep(_MARK_EPOCH, range(1))
        return bool(self._own[_MARK_EPOCH])

    def _keep(self, epoch: int, numbers: range) -> None:
        self._own[epoch] += numbers
        # A full disk does not stop training.
        with contextlib.suppress(OSError):
            if self._file is None:
                self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
            os.write(self._file, b"".join(_CLAIM.pack(self._training, epoch, number) for number in numbers))

    def _post(self, epoch: int = 0, added: int = 0) -> bytes:
        last = max([epoch, *self._own])
        epochs = range(last - _POSTED_EPOCHS + 1, last + 1)
        return b"".join(_COUNT.pack(e, len(self._own.get(e, ())) + added * (e == epoch)) for e in epochs)
