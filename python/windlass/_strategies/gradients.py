"""The strategy "gradients": workers push their gradients, and the servers run the optimizer."""

from collections.abc import Mapping

import numpy as np

from .._errors import refused
from .._state._layout import Flat, flatten
from .._state._replica import Loss
from .choice import use_updates
from .pushing import Pushing


class Gradients(Pushing):
    """The adapter calls `push` in place of the script's optimizer."""

    def load_pulled(self) -> None:
        super().load_pulled()
        self._base_checksums = self._device_checksums()

    def _on_assignment(self) -> None:
        super()._on_assignment()
        self._base_checksums = self._device_checksums()

    def _device_checksums(self) -> dict[str, str]:
        if self.replica.is_on_host:
            return {}
        return self.replica.checksums(self.variables.views(self.base, without=self.variables.statistics))

    def check_unedited(self) -> None:
        """Raises `Refused` if the script has changed a parameter, which the next pull would undo."""
        self._check_frozen(use_updates())
        if self.replica.is_on_host:
            expected = self.variables.views(self.base, without=self.variables.statistics)
            edited = [n for n, a in self.replica.read(expected).items() if not np.array_equal(a, expected[n])]
        else:
            edited = [n for n, now in self._device_checksums().items() if now != self._base_checksums[n]]
        if edited:
            raise refused(
                f"the script changed {edited[0]} between two steps, but the servers run the optimizer",
                hint=use_updates(),
            )

    def statistics_deltas(self) -> dict[str, Flat]:
        """Returns how far each running statistic has fallen since the last pull."""
        self._constants.release_edited()
        places, statistics = self.variables.places, self.variables.statistics
        moving = self.replica.read([name for name in statistics if name in self._constants.moving])
        zeros = {name: self._constants.update[places[name]] for name in self._constants.checksums}
        return zeros | {name: self.base[places[name]] - flatten(array) for name, array in moving.items()}

    def push_from(self, variable: int, gradient: Flat, examples: int, lr: float) -> None:
        """Sends a flat gradient early, from `variable` onward. `push` with the same buffer completes it."""
        if self._stopped_at is None:
            self._deferred_metrics = self._deferred_metrics or {}
            self.client.push_from(variable, gradient, self._counted(examples), lr)

    def push(self, gradients: Mapping[str, Flat] | Flat, examples: int, lr: float, loss: Loss | None) -> None:
        """Takes a step with a flat gradient for each parameter, or with one array for all variables."""
        if not self.is_over:
            if isinstance(gradients, Mapping):
                named = {**gradients, **self.statistics_deltas()}
                self._pending = [named[name] for name in self.variables.names], lr
            else:
                self._pending = [gradients], lr
        self.after_step(examples, loss)

    def _after_step(self, examples: int, loss: Loss | None) -> None:
        (pieces, lr), deferred = self._pending, self._deferred_metrics
        self._pending, self._deferred_metrics = ([], lr), None
        self._before_push()
        self._push(pieces, self._counted(examples), loss, lr)
        self.load_pulled()
        self._stop_if_asked()
        if deferred:
            self.log(deferred)

    def _push_remainder(self) -> None:
        if self._deferred_metrics is not None:
            error = refused(
                "the last backward() was not followed by optimizer.step(), which overlap=True requires",
                hint="call optimizer.step() after every backward(), or remove overlap=True",
            )
            self.connection.abort(str(error))
            raise error
        if not (self.has_loaded_weights or self.is_over):
            self.check_unedited()
