"""Reports the app's own evaluations to the launcher, so that no model is evaluated twice."""

import hashlib
from collections.abc import Mapping
from typing import Any, NoReturn

import numpy as np

from .._runtime._launcher import Launcher
from .._state._layout import Flat
from ._journal import Journal, wait_for

# The launcher asks about a model at most one round before the ServerApp has recorded it.
_ROUNDS_AHEAD_MAX = 2


def model_digest(values: Flat) -> str:
    """Identifies a global model. The launcher sends parameters without their round number."""
    return hashlib.sha1(values.data, usedforsecurity=False).hexdigest()


def reported_metrics(
    centralized: Mapping[str, Any] | None, federated: Mapping[str, Any] | None
) -> dict[str, float]:
    """Returns the metrics for the run's summary and curves."""
    metrics = (federated or {}) if centralized is None else centralized
    return {name: value for name, value in metrics.items() if not isinstance(value, list)}


def report_evaluations(connection: Launcher) -> NoReturn:
    """Answers each of the launcher's requests with the metrics in the journal, then exits the process."""
    journal = Journal(connection.directory)
    declaration = wait_for(journal.declaration)
    values = np.zeros(declaration["size"], np.float32)
    connection.serve_evaluations(declaration["variables"], values, _RecordedMetrics(journal).of)


class _RecordedMetrics:
    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._by_digest: dict[str, dict[str, float]] = {}
        self._next_round = 0

    def of(self, values: Flat) -> dict[str, float]:
        """Waits for a model's metrics. There are none if the ServerApp never sees it, as after a rollback."""
        digest = model_digest(values)
        self._read_new_records()
        limit = len(self._by_digest) + _ROUNDS_AHEAD_MAX

        def is_decided() -> bool:
            last = self._journal.last_round()
            self._read_new_records()
            is_over = last is not None and self._next_round > last
            return digest in self._by_digest or len(self._by_digest) >= limit or is_over

        wait_for(is_decided)
        return self._by_digest.get(digest, {})

    def _read_new_records(self) -> None:
        while (record := self._journal.record(self._next_round)) is not None:
            if record["digest"] is not None:
                # A round without updates repeats the previous model, and may add metrics to it.
                metrics = reported_metrics(record["centralized"], record["federated"])
                self._by_digest[record["digest"]] = metrics
            self._next_round += 1
