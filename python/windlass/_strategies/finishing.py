"""Ends a training with the same model on every worker that has pushed to it."""

from pathlib import Path

import numpy as np

from .._errors import warn
from .._runtime._connection import Connection
from .._state import _model_file, _random
from .._state._layout import Flat
from .._state._progress import Place
from .._state._replica import Replica
from .resuming import Resuming
from .store import CoordinatorStore


class Finishing(Resuming):
    """The part of `Pushing` that settles the result, and saves it."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        self._store = CoordinatorStore(connection)

    def _final_edits(self) -> dict[str, Flat]:
        """Returns the variables that the script has edited since its last push, with NaN where it has not."""
        return {}

    def _load_result(self, edits: dict[str, Flat]) -> None:
        """Gives the replica the servers' variables, except for the elements of `_final_edits`."""
        result = self._constants.buffer()
        self._fetch(result)
        for name, edited in edits.items():
            np.copyto(result[self.variables.places[name]], edited, where=~np.isnan(edited))
        self.replica.write(self._constants.views(result))

    def _push_remainder(self) -> None:
        """Pushes the steps that the servers do not have yet."""

    def _is_first_survivor(self, key: str) -> bool:
        """Whether this worker is the first of those that train on without rank 0."""
        rank = self.launcher.rank
        return rank > 0 and not self.is_over and self._store.first_present(key) == rank

    def _finish(self) -> None:
        training, key = self.progress.training, f"result of training {self.progress.training}"
        edits = {} if self.has_loaded_weights or self.is_over else self._final_edits()
        has_result = self.launcher.rank == 0 and (self.has_loaded_weights or bool(edits))
        self._push_remainder()
        if has_result:
            self._store.announce(key, b"loading")
        # Afterward, rank 0 may be gone because it has finished, so this is checked before as well.
        stands_in = self._is_first_survivor(key)
        self.client.finish_training(training)
        stands_in = stands_in and self._is_first_survivor(key)
        # Weights that rank 0 has loaded after its last step are the result, whatever the others have pushed.
        if has_result:
            if edits:
                self._load_result(edits)
            self._assign()
            self._store.announce(key, b"loaded")
        else:
            self._store.wait_while(key, b"loading")
        self.replica.tables.discard_loaded()
        self._load_exact(with_values=True, with_state=False)
        self.check_finite()
        _random.reseed(self.launcher.seed, training)
        self._record_result()
        if self.launcher.model_copy is not None and self.client.is_federation():
            _model_file.save(Path(self.launcher.model_copy), self.replica)
        elif stands_in:
            self._save_model()
            warn(
                "lost-rank-0",
                f"worker 0 is gone, so worker {self.launcher.rank} completes the final model, and what the "
                "script does only on rank 0, such as saving, does not happen",
                hint="load model.safetensors from the run directory",
            )
        self._save_snapshot(self.progress.position(Place.FINISH))
