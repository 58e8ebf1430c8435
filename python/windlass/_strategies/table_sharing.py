"""Keeps the servers' embedding tables in step with the dense parameters of workers that average gradients."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from .._state import _model_file
from .._state._table import Rows
from .._state._tables import tables_file
from .._windlass import sum_duplicates
from .base import Strategy
from .peers import Peers


class TableSharing:
    """A training's tables, which follow whenever the workers restart or load their dense parameters."""

    def __init__(self, strategy: Strategy, peers: Peers) -> None:
        self._strategy, self._peers = strategy, peers
        self._connection, self._tables = strategy.connection, strategy.replica.tables

    def restart(self) -> None:
        """Gives the servers the script's first rows, because it does not continue from the checkpoint."""
        point, launcher = self._connection.restart_point, self._connection.launcher
        if self._tables and self._peers.is_leader and point["tables"] != self._connection.initial_tables:
            path = launcher.directory / "model-before.safetensors" if launcher.extends else launcher.init_from
            path = path or (point["init_from"] if "repeats" in point else None)
            if path:
                self._tables.load_missing(lambda: _model_file.read(tables_file(Path(path))))
            self._tables.reload_initial()
        self.adopt_loaded()

    def adopt_loaded(self) -> None:
        """Gives the servers the rows that the leader has loaded. All workers must call this."""
        if not self._tables:
            return
        # The checkpoint already reflects what a script loads while it skips completed work.
        if self._peers.is_leader and self._tables.digest() and not self._connection.is_skipping:
            self._tables.publish(self._strategy.values_to_publish())
        self._tables.discard_loaded()
        self._peers.gather(None, "loading embedding tables")

    def sum(self, gradients: Sequence[tuple[Rows, int]]) -> list[Rows]:
        """Returns the sums of all workers' row gradients, each of which is given with its table's `dim`."""
        own = [tuple(rows) for rows, _ in gradients]
        by_rank = self._peers.gather(own, "computing the gradient norm of embedding tables").values()
        sums = []
        for parts, (_, dim) in zip(zip(*by_rank, strict=True), gradients, strict=True):
            ids, values = map(np.concatenate, zip(*parts, strict=True))
            sums.append(Rows(*sum_duplicates(ids, values, dim)))
        return sums
