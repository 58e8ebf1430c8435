"""The strategy "gradients": workers push their gradients, and the servers run the optimizer."""

from collections.abc import Mapping
from typing import NoReturn

import numpy as np
from numpy.typing import NDArray

from .._errors import refused
from .._state._layout import Flat
from .._state._measures import is_finite
from .._state._replica import Loss
from .._windlass import RunEnded, WindlassError
from .choice import USE_IN_FLIGHT, use_updates
from .pushing import Pushing


class Gradients(Pushing):
    """The strategy in which the adapter calls `push` in place of the script's optimizer."""

    # Whether the script has passed overlap=True.
    has_asked_for_overlap = False
    # The pieces of the step in progress, and its learning rate.
    _pending: tuple[list[Flat], float]

    def check_unedited(self) -> None:
        """Raises `Refused` if the script has changed a parameter, which the next pull would undo."""
        self.buffers.check_frozen(use_updates())
        if edited := self.buffers.edited_parameter():
            raise refused(
                f"the script changed {edited} between two steps, but the servers run the optimizer",
                hint=use_updates(),
            )

    def push_from(self, variable: int, examples: int, lr: float, loss: Loss | None) -> None:
        """Sends `Buffers.update` early, from `variable` onward. `push` with that buffer completes it."""
        if self._stopped_at is None:
            self._deferred_metrics = self._deferred_metrics or {}
            self.has_overlapped = self.launcher.overlaps
            self.pusher.push_from(variable, self._counted(examples), loss, lr)

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        if self.has_overlapped and self._deferred_metrics is not None and self.pusher.background is None:
            # The call would wait for the push, which waits for the script.
            self.reject_overlap("windlass.mean() was called between backward() and optimizer.step()")
        return super().mean(value, weight, key)

    def reject_overlap(self, problem: str) -> NoReturn:
        """Fails the run, because the script has broken a condition of `push_from`."""
        request = "if_script_asks" if self.has_asked_for_overlap else self.launcher.overlap_request
        error: WindlassError
        if request == "if_possible":
            # The launcher repeats the run without overlap, so the user needs no hint and no traceback.
            error = RunEnded(problem)
        else:
            remove = "remove overlap=True, which sends each gradient as soon as backward() computes it"
            error = refused(problem, hint=USE_IN_FLIGHT if request == "required" else remove)
        self.connection.abort(str(error), cannot_overlap=request != "if_script_asks")
        raise error

    def push(
        self, gradients: Mapping[str, Flat] | Flat | None, examples: int, lr: float, loss: Loss | None
    ) -> None:
        """Takes a step with a flat gradient for each parameter, or with one array for all variables.

        None stands for the gradients that the replica's packer reads.
        """
        if not self.is_over:
            if gradients is None:
                self._pending = [], lr
            elif isinstance(gradients, Mapping):
                named = {**gradients, **self.buffers.pushed_statistics()}
                self._pending = [named[name] for name in self.variables.names], lr
            else:
                self._pending = [gradients], lr
        self.after_step(examples, loss)

    def _after_step(self, examples: int, loss: Loss | None) -> None:
        pieces, lr = self._pending
        self._pending = [], lr
        if self.launcher.syncs_in_background:
            return self._step_in_background(pieces, self._counted(examples), loss, lr)
        deferred, self._deferred_metrics = self._deferred_metrics, None
        self._before_push()
        if not pieces:
            self.buffers.read_gradients()
        is_update = not pieces or pieces[0] is self.buffers.update
        if self.buffers.is_update_finite if is_update else all(map(is_finite, pieces)):
            self.pusher.push(pieces or [self.buffers.update], self._counted(examples), loss, lr)
        else:
            self.pusher.discard()
        self._load_pulled()
        self._stop_if_asked()
        self._log_deferred(deferred)

    def _step_in_background(self, pieces: list[Flat], examples: int, loss: Loss | None, lr: float) -> None:
        """The next step uses the reply to the previous push, as in Downpour SGD (Dean et al., 2012)."""
        self.client.step_alone()
        has_reply = self._wait_for_background_push()
        if pieces:
            self.buffers.stage_gradients(pieces)
        else:
            self.check_unedited()
            self.buffers.read_gradients()
        update = self.buffers.update
        if has_reply:
            self._load_pulled()
        self.buffers.detach_base(is_pulled=has_reply)
        if not self.pusher.has_no_more_steps:
            self._before_push()
            if self.buffers.is_update_finite:
                self._push_in_background([update], examples, loss, lr)
            else:
                self.pusher.discard()
        self._stop_if_asked()

    def _push_remainder(self) -> None:
        self._wait_for_background_push()
        if self._deferred_metrics is not None:
            self.reject_overlap("the last backward() was not followed by optimizer.step()")
        if not (self.has_loaded_weights or self.is_over):
            self.check_unedited()
