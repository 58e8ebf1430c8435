"""Exchanges small values through the coordinator, among workers that may restart independently."""

import math
import struct
import time
from collections import Counter

import numpy as np
from numpy.typing import NDArray

from .._errors import if_script_joins, refused, warn
from .._runtime._connection import Connection

# A value is stamped with the training, the run's step, and the number of earlier values since that step.
_STAMP = struct.Struct(">QQQ")
# Workers that push together get the same mean, unless one is this much later than the others.
_WAIT_SECONDS = 30


class CoordinatorStore:
    """The coordinator's key-value store, which holds each worker's latest value for a key."""

    def __init__(self, connection: Connection, waits: bool | None = None) -> None:
        """`waits` is whether a mean waits for all workers. By default, it does if their pushes do."""
        self._client = connection.client
        self._waits = connection.launcher.is_lockstep if waits is None else waits
        self._isolates = connection.launcher.has_client_privacy
        self._time = (0, 0)
        self._calls: Counter[str] = Counter()

    def mean(
        self, value: NDArray[np.float64], weight: float, key: str, now: tuple[int, int], may_wait: bool = True
    ) -> NDArray[np.float64]:
        """Returns the weighted mean of the workers' values. `now` is the training and the step."""
        if self._isolates:
            warn(
                "local-mean",
                "under `--dp-clip`, a mean over the workers is each worker's own value, because one client's "
                "data must not affect the updates of others",
                hint=if_script_joins(
                    "pass validate= to join() to pool metrics", otherwise="only validation metrics are pooled"
                ),
            )
            return value
        if now != self._time:
            self._time, self._calls = now, Counter()
        stamp = _STAMP.pack(*now, self._calls[key])
        # With two slots, a fast worker does not overwrite a value that a slow one has yet to read.
        slot = f"{key}:{self._calls[key] % 2 if self._waits else 0}"
        self._calls[key] += 1
        deadline = time.monotonic() + _WAIT_SECONDS
        while True:
            posted = [
                found
                for found in self._client.post(slot, stamp + weighted(value, weight))
                if found is not None
            ]
            if not (self._waits and may_wait) or all(found[: _STAMP.size] >= stamp for found in posted):
                return weighted_mean([found[_STAMP.size :] for found in posted if found], value)
            if time.monotonic() > deadline:
                self._waits = False
                warn(
                    "mean-timeout",
                    f"windlass.mean() waited {_WAIT_SECONDS} s for other workers, and from now on uses their "
                    "latest values",
                    hint="make the same calls on every worker, right after a synchronization",
                )
            self._client.pause()

    def announce(self, key: str, value: bytes) -> bytes:
        """Posts a value, and returns that of rank 0, or b"" if it has none."""
        return self._client.post(key, value)[0] or b""

    def first_present(self, key: str) -> int | None:
        """Returns the lowest rank that is not gone, and withdraws this worker's value."""
        posted = self._client.post(key, b"")
        return next((rank for rank, found in enumerate(posted) if found is not None), None)

    def wait_for_all(self, key: str, seconds: float = math.inf) -> None:
        """Waits until every worker has announced a value or is gone, for at most this long."""
        self.exchange(key, b"waiting", seconds)

    def exchange(self, key: str, value: bytes, seconds: float) -> list[bytes]:
        """Posts a value, and returns those of all workers, after waiting for them for at most this long."""
        deadline = time.monotonic() + seconds
        while b"" in (posted := self._client.post(key, value)) and time.monotonic() < deadline:
            self._client.pause()
        return [found for found in posted if found]

    def wait_for_first(self, key: str, number: int, seconds: float) -> None:
        """Waits until rank 0 has announced at least this number or is gone, for at most this long."""
        deadline = time.monotonic() + seconds
        while (found := self._client.post(key, b"")[0]) is not None and int(found or 0) < number:
            if time.monotonic() > deadline:
                return
            self._client.pause()

    def wait_while(self, key: str, value: bytes) -> None:
        """Waits until rank 0 has replaced this value, or is gone."""
        while self.announce(key, b"") == value:
            self._client.pause()


def weighted_mean(messages: list[bytes], like: NDArray[np.float64]) -> NDArray[np.float64]:
    """Returns the mean of the arrays that `weighted` has encoded, summed in order."""
    rows = [np.frombuffer(message, np.float64) for message in messages]
    if any(len(row) != like.size + 1 for row in rows):
        raise refused("the workers passed different shapes to windlass.mean()", hint="pass the same shape")
    rows = [row for row in rows if row[0]]
    if len(rows) < 2:
        return rows[0][1:].reshape(like.shape).copy() if rows else np.full(like.shape, np.nan)
    total = sum(row[0] * row[1:] for row in rows) / sum(row[0] for row in rows)
    return np.asarray(total, np.float64).reshape(like.shape)


def weighted(value: NDArray[np.float64], weight: float) -> bytes:
    """Encodes a contribution to `weighted_mean`."""
    return np.float64(weight).tobytes() + value.tobytes()
