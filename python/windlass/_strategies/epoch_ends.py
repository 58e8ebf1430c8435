"""Lets workers that step independently wait for each other at the end of an epoch."""

import sys
import time
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from .._runtime._connection import Connection
from .._state._progress import Progress
from .store import CoordinatorStore

# Rank 0 may validate for long after an epoch, but it may also be waiting for this worker in some other way.
_LOAD_SECONDS = 600


class EpochEnds:
    """The ends of one training's epochs."""

    def __init__(self, connection: Connection, progress: Progress, store: CoordinatorStore) -> None:
        self._launcher, self._client, self._progress = connection.launcher, connection.client, progress
        self._store, self._waiting_store = store, CoordinatorStore(connection, waits=True)
        self._loads_key = f"loads of training {progress.training}"
        # The last epoch at whose end this worker has arrived, and its steps then.
        self.epoch = self._steps_at_arrival = 0
        # The steps at the latest wait, and whether no worker was missing.
        self._steps_at_wait: int | None = None
        self.have_all_ended = False

    @property
    def has_waited(self) -> bool:
        """Whether this worker has waited for the others since its last step."""
        return self._steps_at_wait == self._progress.steps

    def arrive(self) -> bool:
        """Counts an epoch, and returns True, unless no step has followed the previous one."""
        if self._progress.steps == self._steps_at_arrival:
            return False
        self.epoch = max(self.epoch + 1, self._progress.trained_epochs)
        self._steps_at_arrival = self._progress.steps
        return True

    def wait(self, pull: Callable[[float], None]) -> None:
        """Waits for the others. In async and ssp, each then calls `pull` with its seconds of waiting."""
        key, epoch = f"epochs of training {self._progress.training}", self.epoch
        self._client.post(key, b"%d" % epoch)
        began = time.monotonic()
        self._client.await_epoch(epoch, has_pulled=False)
        waited, self._steps_at_wait = time.monotonic() - began, self._progress.steps
        # In other modes, the push has returned the run's model, and the wait serves the means that follow.
        if self._launcher.mode in ("async", "ssp"):
            pull(waited)
            self._client.await_epoch(epoch, has_pulled=True)
        ended = self._client.post(key, b"%d" % epoch)
        self.have_all_ended = all(int(other or 0) >= epoch for other in ended if other is not None)

    def record_wait(self, have_all_ended: bool) -> None:
        """Called instead of `wait` if the workers have met in a round."""
        self.have_all_ended, self._steps_at_wait = have_all_ended, self._progress.steps

    def await_first_worker(self, has_loaded: bool) -> None:
        """After an epoch, a worker with new weights pushes only once those of rank 0 are on the servers."""
        if self._launcher.rank == 0 and self._launcher.size > 1:
            self._store.announce(self._loads_key, b"%d" % self.epoch)
        elif self._launcher.rank > 0 and has_loaded:
            self._store.wait_for_first(self._loads_key, self.epoch, _LOAD_SECONDS)

    def finish(self) -> None:
        """Keeps a worker with further epochs from waiting for this one."""
        if self._launcher.rank == 0 and self.epoch:
            self._store.announce(self._loads_key, b"%d" % sys.maxsize)

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        """Like `Strategy.mean`, over the values of the epoch that has just ended."""
        now = self._progress.training, self.epoch
        return self._waiting_store.mean(value, weight, f"epoch: {key}", now, self.have_all_ended)
