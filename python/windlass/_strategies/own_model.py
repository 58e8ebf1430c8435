"""Saves and validates the model that one worker has, with the tensors that it does not share."""

from collections.abc import Callable
from typing import Any

from .._errors import warn
from .._runtime._connection import Connection
from .._runtime._federation import run_validation
from .._state import _model_file
from .._state._local_tensors import SITE_DIRECTORY, LocalTensors
from .._state._replica import Named, Replica


class OwnModel:
    """A worker's local tensors, and its validation of each global model."""

    def __init__(self, connection: Connection, replica: Replica) -> None:
        self._launcher, self._client, self._replica = connection.launcher, connection.client, replica
        directory = SITE_DIRECTORY if self._launcher.is_site else f"worker-{self._launcher.rank}.local"
        self._tensors = LocalTensors(replica, self._launcher.directory / directory)
        # The local tensors that an earlier process of this worker has left.
        self._inherited: Named = {}

    def inherit(self, repeated_round: int | None) -> None:
        """Loads the local tensors of an earlier process, as they were before any round that is repeated."""
        if self._replica.local and not self._client.validates_only():
            self._inherited = self._tensors.read(repeated_round)
            self.load_inherited()

    def load_inherited(self) -> bool:
        """Loads those again, and returns whether there are any."""
        if self._inherited:
            self._replica.write(self._inherited)
        return bool(self._inherited)

    def save(self) -> None:
        """Saves the local tensors."""
        self._tensors.save()

    def before_push(self, is_finite: bool) -> None:
        """Saves them if their update counts. Otherwise it restores them, which no pull would do."""
        if self._replica.local and is_finite:
            self._tensors.save()
        elif self._replica.local:
            self._replica.write(self._tensors.read())

    def validate(self, validate: Callable[[], Any] | None, is_final: bool = False) -> None:
        """Called when the replica has a new global model."""
        if is_final:
            self._tensors.save()
        elif self._replica.local and (round := self._client.model_round()) is not None:
            # Any round of a study may turn out to be the best. The site's launcher removes the others.
            self._tensors.save_round(round, retains_earlier=self._launcher.is_site)
        if validate is None:
            return
        examples, metrics = run_validation(validate)
        if examples >= self._launcher.rows_min:
            self._client.report_validation(examples, metrics, is_final)
        elif examples:
            warn(
                "too-few-rows",
                "this site sends no validation metrics, because they cover fewer examples than "
                f"`--min-rows {self._launcher.rows_min}`",
                hint="validate on more examples, or lower the flag",
            )

    def finish(self) -> None:
        """Saves the whole model of a worker that has local tensors."""
        if self._replica.local:
            self._tensors.remove_rounds()
            name = f"worker-{self._launcher.rank}.safetensors"
            _model_file.save(self._launcher.directory / name, self._replica)
