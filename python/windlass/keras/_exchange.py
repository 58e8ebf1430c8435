"""Averages the gradients of a Keras training step over the workers, as NumPy arrays."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._errors import refused
from .._state._layout import Arrays
from .._strategies import Average

# The values and the row numbers of a sparse gradient.
SparseRows = tuple[NDArray[Any], NDArray[Any]]


class Exchange:
    """The Python side of a compiled training step. It may be called on another thread than `fit`."""

    def __init__(self) -> None:
        self._calls = 0
        # A compiled step would turn an exception into one of the backend's, so it is raised after the step.
        self._error: Exception | None = None

    def begin_step(self, strategy: Average, examples: int, loss: float | None, settings: bytes) -> None:
        """Describes the next step. `examples` is 0 for a filler."""
        self._strategy, self._examples, self._loss, self._settings = strategy, examples, loss, settings
        self._calls, self._error = 0, None

    def end_step(self) -> None:
        """Raises an error if the step has not averaged its gradients."""
        if self._error is not None:
            raise self._error
        if not self._calls:
            raise refused(
                "the training step did not call a Keras optimizer of the model, so its gradients were not "
                "averaged",
                hint="apply them with self.optimizer, or with other Keras optimizers that are attributes of "
                "the model; or average the updates instead with `--sync-every 1`",
            )

    def average(
        self, gradients: Sequence[NDArray[Any]], note: bytes = b"", dtypes: Sequence[str] | None = None
    ) -> tuple[Arrays, list[bytes]]:
        """Returns the mean gradients, and the notes of the workers that had a real batch."""
        self._calls += 1
        if self._error is None:
            try:
                uncounted = self._examples if self._calls == 1 else 0
                return self._strategy.average_gradients(
                    gradients, self._examples, uncounted, self._loss, self._settings, note, dtypes
                )
            except Exception as error:
                self._error = error
        return [np.zeros_like(gradient) for gradient in gradients], [note]

    def concatenate(self, gradients: Sequence[SparseRows]) -> Sequence[SparseRows]:
        """Returns the weighted rows of all workers.

        Keras's optimizers square repeated rows one by one, so a dense mean would give another model.
        """
        if self._error is not None or not gradients:
            return gradients
        try:
            own = [(values.astype(np.float32), rows) for values, rows in gradients]
            found = self._strategy.peers.gather((self._examples, own), "combining sparse gradients")
        except Exception as error:
            self._error = error
            return gradients
        total = sum(examples for examples, _ in found.values())
        parts = [(examples / total, theirs) for examples, theirs in found.values() if examples]
        return [
            (
                np.concatenate([weight * theirs[place][0] for weight, theirs in parts]).astype(values.dtype),
                np.concatenate([theirs[place][1] for _, theirs in parts]),
            )
            for place, (values, _) in enumerate(gradients)
        ]
