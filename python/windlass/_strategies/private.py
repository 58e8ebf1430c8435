"""The strategies under `--dp-clip`, where only clipped updates with noise may change the run's model."""

from .._errors import if_script_joins, refused, warn
from .._state import _model_file
from .._state._layout import Flat
from .._state._replica import Kind
from .base import STATE_DICT_FILE
from .site import Site
from .updates import Updates


class _FixedTensors(Updates):
    """A strategy that checks that buffers and frozen parameters stay fixed, since they get no updates."""

    def start(self) -> None:
        super().start()
        self._fixed = self.replica.checksums(self.replica.names_of(Kind.FROZEN, Kind.STATISTIC))

    def _before_push(self) -> None:
        self._check_fixed()
        super()._before_push()

    def _check_fixed(self) -> None:
        if changed := self.replica.changed(self._fixed):
            raise refused(
                f"{min(changed)} has changed, but `--dp-clip` keeps buffers and frozen parameters fixed",
                hint=if_script_joins(
                    "set or unfreeze it before join(), or keep it on the worker with local=",
                    otherwise="set or unfreeze it before training begins",
                ),
            )


class PrivateSite(_FixedTensors, Site):
    """A site under `--dp-clip`. It needs no further limits, since only its updates change the model."""


class PrivateWorker(_FixedTensors):
    """A worker under `--dp-clip`. It publishes no weights, and its final model has only shared tensors."""

    def start(self) -> None:
        super().start()
        self._shared = set(self.replica.kinds())

    def _adopt_loaded_weights(self) -> None:
        if not self.progress.steps:
            raise refused(
                "`--dp-clip` does not let a worker replace the run's weights",
                hint="load or initialize them before training begins",
            )
        warn(
            "private-weights",
            "under `--dp-clip`, weights that the script loads count as a part of its next clipped update",
            hint="load pretrained weights before training begins",
        )

    def _notice_replaced_weights(self) -> None:
        pass

    def _finish(self) -> None:
        if self.has_loaded_weights or not self.is_over and super()._final_edits():
            warn(
                "private-weights",
                "under `--dp-clip`, the final model omits what the script has loaded or edited after its "
                "last update",
                hint="make such changes after finish(), and save that model yourself",
            )
        if self.has_loaded_weights:
            # They have overwritten any steps since the last push.
            self.has_loaded_weights, self.local.steps = False, 0
        super()._finish()

    def _final_edits(self) -> dict[str, Flat]:
        return {}

    def _save_model(self) -> None:
        # Integer buffers, such as counts of this worker's batches or labels, return to their initial values.
        self.buffers.load_exact(with_values=True, with_state=True)
        self._check_fixed()
        shared = {key for key, name in self.replica.saved_names().items() if name in self._shared}
        own = self.replica.saved_outline().keys() - shared
        _model_file.save(self.launcher.directory / STATE_DICT_FILE, self.replica, without=own)
        if own:
            warn(
                "private-weights",
                f"under `--dp-clip`, the final model omits the tensors of single workers, such as {min(own)}",
                hint="load it with strict=False",
            )
