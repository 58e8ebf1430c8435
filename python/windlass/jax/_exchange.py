"""Averages arrays over the workers from within a JAX computation, which may be compiled."""

import jax
import numpy as np

from .._errors import refused
from .._state._layout import Arrays
from .._strategies import Average


class Exchange:
    """The Python side of `average`. JAX calls it on a thread of its own, where it must not call JAX."""

    def __init__(self, strategy: Average) -> None:
        self._strategy = strategy
        # The calls since the script's last step.
        self.calls = 0
        self.is_filler = False
        self.loss: float | None = None
        # JAX would turn an exception into one of its own, so it is raised after the step.
        self.error: Exception | None = None
        self._first_size = 0

    def wait(self) -> None:
        """Waits for the steps that JAX has dispatched, and raises their errors."""
        jax.effects_barrier()  # type: ignore[no-untyped-call]
        if self.error is not None:
            raise self.error

    def average_gradients(self, examples: int, gradients: Arrays) -> Arrays:
        """Returns the mean gradients, or zeros after an error."""
        size, weight = sum(gradient.size for gradient in gradients), 0 if self.is_filler else examples
        self._first_size = self._first_size if self.calls else size
        self.calls += 1
        if self.error is None:
            try:
                # Calls for another model, or for the loss, concern the same examples again.
                return self._average(gradients, weight, weight if size == self._first_size else 0, b"g")
            except Exception as error:
                self.error = error
        return [np.zeros_like(gradient) for gradient in gradients]

    def average_updates(self, examples: int, updates: Arrays, dtypes: list[str]) -> Arrays:
        """Returns the mean of the changes that the workers' steps have made to parameters of these types."""
        return self._average(updates, examples, examples, b"u", dtypes)

    def _average(
        self, arrays: Arrays, weight: int, examples: int, kind: bytes, dtypes: list[str] | None = None
    ) -> Arrays:
        means, kinds = self._strategy.average_gradients(
            arrays, weight, examples, self.loss, note=kind, dtypes=dtypes
        )
        if set(kinds) - {kind}:
            raise refused(
                "only some workers called windlass.jax.average() in this step",
                hint="call it under the same conditions on every worker",
            )
        return means
