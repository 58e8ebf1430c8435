"""The strategy of a site: it pushes updates to a study, and knows nothing of the other sites."""

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._errors import warn
from .._runtime._federation import cannot_validate, exit_after_study
from .._state import _model_file
from .._state._layout import Flat
from .._state._local_tensors import warn_if_untrained
from .._state._measures import is_finite
from .._state._progress import Loop, Place
from .._windlass import StudyComplete, WindlassError
from . import round_errors
from .scaling import SiteScaling
from .updates import Updates

# The launcher saves the final model under this name as soon as the study is complete.
_FINAL_MODEL_FILE = "model.safetensors"
_POLL_SECONDS = 0.1


class Site(Updates):
    """A site's strategy. It never replaces the server's model, and waits only at the end of a round."""

    def start(self) -> None:
        self._scaling = SiteScaling(self.replica, self.variables.statistics, self.launcher)
        self._rounds_by_model: dict[str, int] = {}
        try:
            super().start()
        except StudyComplete:
            self.connection.has_left = True
            exit_after_study()
        self._validates_only = self.client.validates_only()
        if self._validates_only and self.validate is None:
            raise cannot_validate()
        if self._validates_only:
            warn_if_untrained(self.replica)

    def _load_pulled(self) -> None:
        super()._load_pulled()
        if not self.pusher.has_no_more_steps:
            self._scaling.after_pull(self._applied_rounds())

    def _applied_rounds(self) -> int:
        if (applied := self.client.applied_rounds()) is not None:
            return applied
        if self.launcher.mode == "fedavg" and self._scaling.is_pending:
            # Below a combiner, only an unchanged model shows that a round was abandoned.
            following = max(self._rounds_by_model.values(), default=self.pusher.step - 1) + 1
            return self._rounds_by_model.setdefault(self.resumer.model_digest(), following)
        return self.pusher.step

    def prepare_in_join(self) -> None:
        # A trained model expects features that are scaled with the means that the script has yet to ask for.
        sees_trained_model = self._validates_only or self.pusher.step > 0 or self.pusher.has_no_more_steps
        if not (sees_trained_model and self.launcher.setup.has_more_means()):
            super().prepare_in_join()

    def _prepare(self) -> None:
        with self._unless_complete():
            super()._prepare()
            while self._validates_only and not self.is_over:
                if not self.pusher.has_no_more_steps:
                    self.client.drop_out(self.client.worker())
                    self.pusher.pull()
                    self._return_to_pulled()
                self._after_pull()
            if self.pusher.has_no_more_steps and not self.is_over:
                self._after_pull()

    def begin_loop(self, state: list[Any], counts_steps: bool, saved: Sequence[Any]) -> Loop:
        if not (self.has_trainer or self.is_over):
            round_errors.check_outermost(is_in_own_loop=True)
        return super().begin_loop(state, counts_steps, saved)

    def before_step(self) -> None:
        if self.has_trainer and not (self._own_steps or self.is_over):
            round_errors.check_outermost(is_in_own_loop=False)
        super().before_step()
        if self.is_over and not self._validates_only:
            warn(
                "ignored-steps",
                "the study has ended, so the script's remaining steps have no effect",
                hint="this is expected if the site joined late, or has more epochs than there are rounds",
            )

    def end_epoch(self) -> None:
        super().end_epoch()
        # An extended study continues from this state, and no safe point follows the last epoch.
        if self.progress.loop is None:
            self.resumer.save_round(self.resumer.pushed_position)

    def end_iteration(self, loop: Loop) -> None:
        super().end_iteration(loop)
        if not loop.counts_steps:
            position = self.progress.position(Place.LOOP)
            self.resumer.save_round(position._replace(earlier_epochs=position.epochs))

    def _adopt_loaded_weights(self) -> None:
        # Otherwise they are part of this site's next update.
        if self.pusher.step and not self.progress.steps:
            warn(
                "ignored-weights",
                "the script loaded weights after it joined, but it continues from the study's current model",
                hint="load pretrained weights before training begins, so that `windlass describe` saves them",
            )
            self._return_to_pulled()

    def _synchronize(self, is_last: bool = False) -> None:
        with self._unless_complete():
            self._check_not_complete()
            super()._synchronize(is_last)

    def push_update(self, delta: Flat, examples: int, loss: float, work: int | None) -> bool:
        """Ends a round with a complete update. Returns False if that is known not to have counted."""
        places, applied = self.variables.places, self.client.applied_rounds()
        changed = [name for name in self.variables.statistics if delta[places[name]].any()]
        self.buffers.release(changed)
        self.pusher.work, self._is_update_lost = work, not is_finite(delta)
        with self._unless_complete():
            self._check_not_complete()
            if self._is_update_lost:
                self.pusher.discard()
            else:
                self.pusher.push([delta], examples, loss)
            if applied is not None and not self.pusher.has_no_more_steps:
                self._is_update_lost |= self.client.applied_rounds() == applied
            self._load_pulled()
            self._after_pull()
        return not self._is_update_lost

    def _after_pull(self) -> None:
        if self.client.take_rejection():
            self._is_update_lost = True
            warn(
                "rejected-update",
                "the server rejected this site's update, because it was far larger than those of the others",
                hint="check the learning rate and the scale of the data",
            )
        if self.client.take_lateness():
            self._is_update_lost = True
            warn(
                "late-update",
                "an update of this site arrived after its round had closed, so it does not count",
                hint="if this recurs, ask the organizer for a longer `--round-deadline`",
            )
        if self.pusher.has_no_more_steps:
            self._receive_result()
        if not self.is_over:
            self.own_model.validate(self.validate)

    def _receive_result(self) -> None:
        """Waits for the final model, and leaves. A restarted server may continue with a round instead."""
        self._check_not_complete()
        self.pusher.pull_result()
        if not self.pusher.has_no_more_steps:
            return self._return_to_pulled()
        self.buffers.load_exact(with_values=True, with_state=False)
        self.own_model.validate(self.validate, is_final=True)
        self._leave()
        with contextlib.suppress(WindlassError):  # This site has what it needs.
            self.client.leave()

    def _leave(self) -> None:
        self.connection.has_left = True
        self._stop()

    def _check_not_complete(self) -> None:
        """The server may have exited, and a request would then wait for it forever."""
        if (self.launcher.directory / _FINAL_MODEL_FILE).exists():
            raise StudyComplete("the study is complete")

    @contextlib.contextmanager
    def _unless_complete(self) -> Iterator[None]:
        """Loads the final model from the launcher's file, if this site turns out to have missed the end."""
        try:
            yield
        except StudyComplete:
            path = self.launcher.directory / _FINAL_MODEL_FILE
            while not path.exists():
                time.sleep(_POLL_SECONDS)
            _model_file.load_into(self.replica, path, self.variables.names)
            # The file has the local tensors too, and a later download must get the same ones.
            self.own_model.save()
            self._leave()

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        return value

    def _notice_replaced_weights(self) -> None:
        pass

    def _finish(self) -> None:
        if self.has_loaded_weights:
            warn(
                "ignored-weights",
                "the script loaded weights after its last step, but a site ends with the study's final model",
                hint="the organizer has the model with the best validation result, as best.safetensors",
            )
        self._push_remainder()
        with self._unless_complete():
            if not self.is_over:
                self._check_not_complete()
                warn(
                    "out-of-epochs",
                    "this site ran out of epochs before the last round, and waits for the final model",
                    hint="to train again while the study continues, press Ctrl-C, and repeat the command "
                    "with more epochs",
                )
            while not self.is_over:
                self._receive_result()
        assert self._stopped_at is not None
        self._stopped_at.restore()
