"""Stands in for the training of a site that validates the models of a complete run."""

import math
import sys
from pathlib import Path
from typing import Any, NoReturn, cast

import numpy as np
from numpy.typing import NDArray

from .._errors import refused
from .._runtime._connection import Connection
from .._runtime._federation import cannot_validate, run_validation
from .._runtime._launcher import Launcher
from .._state import _model_file
from .._state._local_tensors import SITE_DIRECTORY, LocalTensors, warn_if_untrained
from .._state._replica import Loss, Named, Replica
from .._state._variables import Variables
from .._windlass import Client
from .base import Strategy

_MODEL_HINT = "use the same model and the same local= as the sites that trained"


class LateValidation(Strategy):
    """A strategy that validates the launcher's files in place of the first global model, and exits."""

    def __init__(self, link: Launcher, replica: Replica) -> None:
        variables = Variables(replica, "updates")
        # There is no server, so the script is in the state of one that has left its run.
        connection = Connection(link, cast(Client, None), variables, "updates", None)
        connection.has_left = True
        super().__init__(connection, replica, 0)

    def start(self) -> None:
        if self.validate is None:
            raise cannot_validate()
        if differing := dict(self.variables.declared).keys() ^ self.launcher.study_variables:
            raise refused(
                f"the script shares other tensors than the study, such as {min(differing)}", hint=_MODEL_HINT
            )
        self.launcher.join_without_server(self.variables.declared)

    def prepare_in_join(self) -> None:
        if not self.launcher.setup.has_more_means():
            super().prepare_in_join()

    def _prepare(self) -> NoReturn:
        replica, models = self.replica, self.launcher.models_to_validate
        local_tensors, untrained = LocalTensors(replica, self.launcher.directory / SITE_DIRECTORY), {}
        # The launcher has added any saved ones to the files.
        if not local_tensors.read():
            warn_if_untrained(replica)
            untrained = replica.copy(replica.local)
        validations = []
        for round, file in models:
            validations.append({"round": round, **self._validate_file(Path(file), untrained)})
            local_tensors.save_round(round, retains_earlier=True)
        local_tensors.save()
        self.launcher.report_validations(validations)
        self.is_finished = True
        sys.exit()

    def _validate_file(self, file: Path, overrides: Named) -> dict[str, Any]:
        assert self.validate is not None
        _model_file.load_into(self.replica, file, self.variables.names, _MODEL_HINT)
        self.replica.write(overrides)
        examples, metrics = run_validation(self.validate)
        return {"examples": examples, "metrics": {n: v for n, v in metrics.items() if math.isfinite(v)}}

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        return value

    def log(self, metrics: dict[str, float]) -> None:
        """A complete run records no more training metrics."""

    def _after_step(self, examples: int, loss: Loss | None) -> None:
        """The script exits before its first step."""

    def _finish(self) -> None:
        """The script exits before it finishes."""
