"""Tells the coordinator when a script's training begins and ends, and which weights it begins with."""

from collections.abc import Callable
from typing import NamedTuple

from .._runtime._connection import Connection
from .._state._replica import Identity, Replica
from .store import CoordinatorStore


class Validation(NamedTuple):
    """The result of a trainer's validation, as in common/src/records/milestone.rs."""

    metrics: list[tuple[str, float | None]]
    examples: int
    is_pooled: bool


class Milestones:
    """The milestones of one training. Reports start their clock when all workers are ready."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        self._connection, self._replica = connection, replica
        self._is_ready = training > 0
        # The script's own initial weights, and those that it got from the servers.
        self._initial: Identity | None = None
        self._pulled: Identity | None = None

    def around_start(self, start: Callable[[], None]) -> None:
        """Calls `start`, whose pull may be rounded, or may include the steps of faster workers."""
        if self._is_ready or self._connection.launcher.rank > 0:
            return start()
        self._initial = self._replica.identity()
        start()
        self._pulled = self._replica.identity()

    def after_setup(self) -> None:
        """Notices weights that the script has loaded since it joined."""
        if self._initial is not None and (now := self._replica.identity()) != self._pulled:
            self._initial = now

    def ready(self) -> None:
        """Call this before the first step. Further calls do nothing."""
        if self._is_ready:
            return
        self._is_ready, link = True, self._connection.launcher
        self._connection.client.report_ready(self._initial)
        # Averaging waits anyway, and a client outside the first cohort is not ready until its own round.
        may_wait = self._connection.share != "average" and (link.mode != "fedavg" or link.is_lockstep)
        if link.is_compared and may_wait and not link.restarts:
            # Otherwise this worker would train before the clock starts.
            CoordinatorStore(self._connection).wait_for_all("ready for the first step")
        if link.is_compared:
            self._connection.client.exclude_setup()

    def finished(self, steps: int, has_overlapped: bool) -> None:
        """Call this once the replica has the final parameters."""
        if self._connection.launcher.rank == 0 and not self._connection.has_left:
            self._connection.client.report_finished(steps, coupled_steps=0, overlaps=has_overlapped)
