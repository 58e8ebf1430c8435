"""Defines what the framework adapters ask of every strategy."""

import abc
import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._errors import diagnostic, if_script_joins, note, refused, warn
from .._runtime import _agreement, _unseeded
from .._runtime._connection import Connection
from .._runtime._unrestored import LoopVariables
from .._state import _model_file, _random, _tree
from .._state._layout import Flat, FlatLayout
from .._state._measures import is_finite
from .._state._progress import Loop, Place, Progress
from .._state._replica import Kind, Loss, Replica
from .._state._stopped import StoppedModel
from .._state._table import Step
from .._state._variables import large_frozen
from .claims import Claims
from .milestones import Milestones, Validation

# The complete final model, which the launcher puts in place of the servers' variables.
STATE_DICT_FILE = "state_dict.safetensors"
# Exists if the servers' variables belong to another model than the final one.
_OTHER_MODEL_FILE = "other-model"
# Checkpoints include the results of earlier trainings, up to this size in total.
_HISTORY_BYTES_MAX = 1 << 30


class Strategy(abc.ABC):
    """One training of one model, from `join` to `finish`."""

    # Whether the adapter must average gradients with `Average.average_gradients`.
    averages = False

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        self.connection, self.replica, self.progress = connection, replica, Progress(training)
        self.launcher, self.client, self.variables = (
            connection.launcher,
            connection.client,
            connection.variables,
        )
        # In federated modes, the examples after which a round ends; 0 if the adapter calls `end_epoch`.
        self.epoch_examples = 0
        # Takes the examples that no step has reported, such as those of a step that a scaler skipped.
        self.take_unreported: Callable[[], int] = lambda: 0
        # Calls `after_step` if the adapter has put that off, because another optimizer was to follow.
        self.complete_step: Callable[[], None] = lambda: None
        # Whether a trainer runs the script's loops, and reports their last step.
        self.has_trainer = False
        # Evaluates the replica on held-out data, in federated modes.
        self.validate: Callable[[], Any] | None = None
        # The momentum of each optimizer that has stepped, by its `id`, or None if it is unknown.
        self.momenta: dict[int, float | None] = {}
        # This worker's batches, under `--balance`.
        self.claims: Claims | None = None
        # Called when training ends under `--balance`, unless the run has reached its target.
        self.check_schedules: Callable[[], None] = lambda: None
        self.is_finished = False
        # Whether the script may hold gradients for its next step. No checkpoint or snapshot has those.
        self.is_in_step = False
        # The examples in this worker's current batch, if other workers have another number.
        self.uneven_examples: int | None = None
        # Whether the script has loaded weights that the other workers do not know about yet.
        self.has_loaded_weights = False
        # The tensors that it has loaded then, or None for all of them.
        self._loaded_names: set[str] | None = None
        # The steps after which it has loaded weights, and the steps that this process has taken itself.
        self._load_steps: set[int] = set()
        self._own_steps = 0
        self._is_prepared = False
        # Whether the script has computed while its gradients or updates were being sent.
        self.has_overlapped = False
        # Metrics that are held back during such an exchange. None at all other times.
        self._deferred_metrics: dict[str, float] | None = None
        self._deferred_validations: list[Validation] = []
        # The result of a training that has ended before the script. The script's further steps are undone.
        self._stopped_at: StoppedModel | None = None
        self._large_base = replica.checksums(sorted(large_frozen(replica)))
        # The checksums of the untrained variables in this worker's last publication.
        self._published: dict[str, str] = {}
        self._milestones: Milestones | None = None
        self._loop_variables: LoopVariables | None = None
        # The variables that a restart between two steps would lack, and the objects that it would restore.
        self._step_variables: LoopVariables | None = None
        self._saved_in_steps: Sequence[Any] = []

    @staticmethod  # noqa: B027, optional
    def load_restart_point(connection: Connection, starting_digest: str, resume: bool) -> None:
        """Finds out where a script continues, given the digest of its weights at its first `join`."""

    def begin(self) -> None:
        """Like `start`, but also records the training's milestones, unless this worker's data is private."""
        if self.launcher.is_private:
            return self.start()
        self._milestones = Milestones(self.connection, self.replica, self.progress.training)
        self._milestones.around_start(self.start)

    @abc.abstractmethod
    def start(self) -> None:
        """Gives the replica the run's tensors."""

    @property
    def is_over(self) -> bool:
        """Whether the run has reached its target, so that the script should leave its loops."""
        return self.connection.is_stopped

    @property
    def ends_rounds_late(self) -> bool:
        """Whether only the script ends a round, after what follows its batches, such as clipping."""
        return False

    def prepare(self) -> None:
        """Completes the setup. Call this before the first batch is loaded; further calls do nothing."""
        self.launcher.setup.end()
        if not self._is_prepared:
            self._is_prepared = True
            if self._milestones is not None:
                self._milestones.after_setup()
            self._prepare()
            if self.progress.target is not None:
                self.replica.expect_skipped_steps()

    def prepare_in_join(self) -> None:
        """Like `prepare`, for an adapter whose model is complete when it joins. Means may still follow."""
        with self.launcher.setup.paused():
            self.prepare()

    def _prepare(self) -> None:  # noqa: B027, optional
        """Reacts to what the script has done to its model since `start`."""

    def weights_loaded(self, names: Collection[str] | None = None) -> None:
        """Records that the script has loaded these weights, or all, which replace those of the run."""
        earlier = self._loaded_names if self.has_loaded_weights else set()
        self._loaded_names = None if earlier is None or names is None else earlier.union(names)
        self.has_loaded_weights = True
        self._load_steps.add(self.progress.steps)

    def before_step(self) -> None:
        """Call this before an optimizer changes the replica."""
        self.prepare()
        if self._milestones is not None:
            self._milestones.ready()
        self.progress.mark_trained()
        self.is_in_step = True
        if self._stopped_at is not None:
            self._stopped_at.before_step()

    def step_tables(self, steps: Sequence[Step]) -> None:
        """Call this between `before_step` and `after_step` to update embedding tables."""
        if self._stopped_at is None:
            for table, gradients, _ in steps:
                if not is_finite(gradients.values):
                    name = table.settings["name"]
                    self.connection.diverge(f"the gradient of the embedding table {name!r} is not finite")
            self._step_tables(steps)

    def _step_tables(self, steps: Sequence[Step]) -> None:
        tables = self.replica.tables
        tables.servers.attach(tables.encode(steps))

    def after_step(self, examples: int, loss: Loss | None = None) -> None:
        """Call this after an optimizer has changed the replica, with the examples since the last call."""
        self.is_in_step = False
        if self._stopped_at is not None:
            self._stopped_at.restore()
            return
        self.progress.steps += 1
        self._own_steps += 1
        if self.progress.loop is None:
            self.launcher.report_obstacle(
                "the script does not loop over windlass.epochs() or windlass.steps()"
            )
        self._after_step(examples, loss)
        if self.progress.steps in _agreement.STEPS and not self.connection.has_left:
            _agreement.compare(self.launcher)

    @abc.abstractmethod
    def _after_step(self, examples: int, loss: Loss | None) -> None: ...

    def begin_batches(self) -> None:
        """Call this before an epoch's first batch. The script may have left the previous epoch early."""
        self.end_epoch()

    def end_batches(self) -> None:
        """Call this after an epoch's last step, before the script's own code for the end of the epoch."""
        self.end_epoch()

    def end_epoch(self) -> None:  # noqa: B027, optional
        """Call this when an epoch is over. In federated modes, it ends the round."""

    def await_epoch(self, is_last: bool = False) -> None:  # noqa: B027, optional
        """Call this after an epoch's last step, or with `is_last` after that of the training.

        It gives the replica the run's model, if the mode waits there. Further calls do nothing.
        """

    def safe_point(self, place: Place) -> None:  # noqa: B027, optional
        """Call this where the script could resume, at the same points on all workers. It may save state."""

    def refresh_saved_state(self) -> None:  # noqa: B027, optional
        """Call this after a step within which `end_epoch` was called, once the schedulers have stepped."""

    def begin_loop(self, state: list[Any], counts_steps: bool, saved: Sequence[Any]) -> Loop:
        """Returns a loop that resumes after a restart. `saved` are the script's objects within `state`."""
        loop = self.progress.begin_loop(state, counts_steps)
        if self.launcher.recovers_exactly:
            with diagnostic():
                self._loop_variables = LoopVariables("training", saved, self.replica.is_copy)
                self._saved_in_steps = saved if self.averages else []
                if counts_steps and not self.averages:
                    self._step_variables = LoopVariables("training", [], self.replica.is_copy)
        return loop

    @contextlib.contextmanager
    def following_batches(self) -> Iterator[None]:
        """Within the block, follows the variables that carry over from batch to batch, such as a sum."""
        loop = self.progress.loop
        if self._loop_variables is None or self._step_variables or loop is None or loop.counts_steps:
            yield
            return
        with diagnostic():
            self._step_variables = LoopVariables("batches", self._saved_in_steps, self.replica.is_copy)
        try:
            yield
        finally:
            variables, self._step_variables = self._step_variables, None
            if variables is not None:
                variables.close()

    def end_loop(self, loop: Loop) -> None:
        """Called when the script has left such a loop."""
        self.report_unrestored()
        loop.is_running = False
        if self._loop_variables is not None:
            self._loop_variables.close()
            self._loop_variables = self._step_variables = None

    @diagnostic()
    def report_unrestored(self) -> None:
        """Tells the launcher if the script would lack a variable after a restart skipped its work so far."""
        loop, variables, report = self.progress.loop, self._loop_variables, self.launcher.report_obstacle
        if loop is None or variables is None or self.launcher.has_obstacle:
            return
        # A round of whole epochs is repeated from its beginning.
        step_variables = None if self.launcher.has_epoch_rounds else self._step_variables
        if variables.open_file:
            report(f"the script writes to `{variables.open_file}`, which it opens before its loop")
        elif name := variables.changed(loop.iteration):
            report(f"the script's loop changes `{name}`, which is not in state=")
        elif step_variables is not None and (name := step_variables.changed(loop.iteration)):
            report(f"the script would continue in the middle of an epoch without its latest `{name}`")

    def begin_iteration(self, loop: Loop) -> None:
        """Called before a `windlass.epochs` or `windlass.steps` loop yields."""
        if self._milestones is not None and self.replica.is_copy:
            # The next call of such a script may come only after a whole epoch.
            self._milestones.ready()
        self.progress.begin_iteration(loop)
        self.safe_point(Place.LOOP)

    def end_iteration(self, loop: Loop) -> None:
        """Called after the body of such a loop."""
        if not loop.counts_steps and not self.is_over:
            loop.earlier_epochs = self.progress.position(Place.LOOP).epochs
            self.end_epoch()

    def break_loop(self) -> None:  # noqa: B027, optional
        """Called if the script leaves the body of such a loop, which it may do with an exception."""

    def gather_numbers(self, number: int, activity: str) -> list[int]:
        """Returns this number of every worker that takes the same steps as this one."""
        return [number]

    @abc.abstractmethod
    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        """Returns the weighted mean over all workers. `key` tells different metrics apart."""

    def log(self, metrics: dict[str, float]) -> None:
        """Reports custom metrics."""
        if self._deferred_metrics is not None:
            self._deferred_metrics |= metrics
        elif not self.is_over and self.progress.target is None:
            self.client.log(metrics)

    def log_validation(self, validation: Validation) -> None:
        """Like `log`, for the result of a trainer's validation."""
        if self._deferred_metrics is not None:
            self._deferred_validations.append(validation)
        elif not self.is_over and self.progress.target is None:
            self.client.report_validated(*validation)

    def _log_deferred(self, metrics: dict[str, float] | None) -> None:
        """Reports what was held back during an exchange that has ended."""
        if metrics:
            self.log(metrics)
        validations, self._deferred_validations = self._deferred_validations, []
        for validation in validations:
            self.log_validation(validation)

    def finish(self) -> None:
        """Waits for all workers, and gives the replica the final tensors. Further calls do nothing."""
        if not self.is_finished:
            self.prepare()
            self.progress.reach_finish()
            if not self.is_over:
                self.check_schedules()
            # It must not keep the optimizers alive for a later training.
            self.check_schedules = lambda: None
            if self._stopped_at is not None and not self.has_loaded_weights:
                self._stopped_at.restore()
            if not self.launcher.is_private:
                _random.end_secrecy()
            self._record_loads()
            self._finish()
            if not self.launcher.is_private:
                _unseeded.unite(self.launcher.seed, self.progress.training)
            self.connection.detach_history()
            self.is_finished = True
            if self._milestones is not None:
                self._milestones.finished(self.progress.steps, self.has_overlapped)

    def _record_loads(self) -> None:
        """A restarted script does not know what it loaded in the steps that it has skipped."""
        if self._own_steps and self._own_steps == self.progress.steps and not self.is_over:
            # Workers that load regularly may differ in their number of steps.
            count = len(self._load_steps) if self.averages else int(max(self._load_steps, default=0) > 0)
            _agreement.record("loads", f"training {self.progress.training}", count)
            _agreement.record("loads", f"start of training {self.progress.training}", 0 in self._load_steps)
            _agreement.compare(self.launcher)

    def finish_after_script(self) -> None:
        """Like `finish`, for a script that has ended without calling that."""
        may_lag = self.launcher.size > 1 or self.launcher.syncs_in_background or self.launcher.is_site
        may_differ = self.launcher.rank == 0 and may_lag and not self.averages
        before = self._model_checksums() if may_differ else None
        self.finish()
        if before is not None and self.replica.changed(before):
            note(
                "the final model is model.safetensors in the run directory; the parameters that the script "
                "ended with, and may have saved, lack the last updates"
            )

    def _model_checksums(self) -> dict[str, str]:
        return self.replica.checksums(self.variables.names)

    @abc.abstractmethod
    def _finish(self) -> None: ...

    def _stop(self) -> None:
        """Ends the training at the current parameters, because the run has reached its target."""
        self.connection.is_stopped = True
        self._undo_further_steps()

    def _undo_further_steps(self) -> None:
        self._stopped_at = StoppedModel(self.replica, self._large_base, self.launcher.directory)

    def fits_servers(self) -> bool:
        """Whether the servers have a variable of the right shape for each parameter and statistic."""
        outline, names = self.replica.outline(), self.variables.names
        needed = {n for n in self.replica.names_of(Kind.PARAMETER, Kind.STATISTIC) if outline[n].size}
        if not needed <= set(names) <= outline.keys():
            return False
        return FlatLayout(outline[name] for name in names).shapes == self.variables.layout.shapes

    def values_to_publish(self) -> list[Flat]:
        """Returns the pieces that an averaging run's servers lack, or none if theirs are of another model."""
        if not self.fits_servers():
            return self.variables.some_pieces({})
        untrained = self.variables.exact_names(self.replica, Kind.FROZEN, Kind.STATISTIC)
        before, self._published = self._published, self.replica.checksums(untrained)
        unchanged = dict(before.items() & self._published.items())
        names = [name for name in self.variables.names if name not in unchanged]
        return self.variables.some_pieces(self.replica.read(names))

    def check_finite(self) -> None:
        """Fails the run if a parameter or a statistic is NaN or infinite."""
        if names := self.replica.non_finite(self.replica.names_of(Kind.PARAMETER, Kind.STATISTIC)):
            self.connection.diverge(f"{names[0]} is not finite after step {self.progress.steps}")

    def _record_result(self, with_tensors: bool = True) -> None:
        """Remembers the training for restarts, and saves its model if the servers lack part of it."""
        tensors = {n: a for n, a in self.replica.outline().items() if n not in self.variables.omitted}
        size = sum(array.nbytes for array in tensors.values())
        has_room = (
            size + sum(len(entry["tensors"]) for entry in self.connection.history) <= _HISTORY_BYTES_MAX
        )
        self.connection.history.append(
            {
                "position": tuple(self.progress.position(Place.FINISH)),
                "progress": self.dump_progress(),
                "random": _random.capture(),
                "tensors": _tree.serialize(self.replica.read(tensors)) if with_tensors and has_room else b"",
            }
        )
        if self.launcher.rank == 0:
            self._save_model()

    def dump_progress(self) -> bytes:
        """Serializes `Progress.capture`."""
        try:
            return _tree.dumps(self.progress.capture())
        except TypeError as error:
            raise refused(
                f"the objects in state= cannot be saved: {error}",
                hint="give them the methods state_dict() and load_state_dict()",
            ) from error

    def _save_model(self) -> None:
        directory, saved, fits = self.launcher.directory, self.replica.saved_outline(), self.fits_servers()
        is_stored = saved.keys() == self.variables.places.keys()
        if fits and is_stored and all(array.dtype == np.float32 for array in saved.values()):
            (directory / STATE_DICT_FILE).unlink(missing_ok=True)
        else:
            _model_file.save(directory / STATE_DICT_FILE, self.replica)
        if fits:
            (directory / _OTHER_MODEL_FILE).unlink(missing_ok=True)
        else:
            (directory / _OTHER_MODEL_FILE).touch()


def warn_about_unsaved_optimizer(error: TypeError, consequence: str) -> None:
    """Warns that `Replica.shared_state` cannot be serialized."""
    warn(
        "unsaved-state",
        f"the optimizer's state cannot be saved ({error}), so {consequence}",
        hint="keep only tensors, numbers and containers in the state_dict() of optimizers and schedulers",
    )


def shows_own_checkpoint(has_other_weights: bool, has_other_hardware: bool) -> bool:
    """Whether the initial weights of a restarted script show that it has loaded its own checkpoint."""
    if has_other_weights and has_other_hardware:
        warn(
            "changed-initial-weights",
            "the script starts with other weights than before, presumably because it initializes them on "
            "another kind of device, and continues from the run's checkpoint",
            hint=if_script_joins(
                "if it has loaded its own checkpoint, pass resume=False to join()",
                otherwise="to continue from the script's own checkpoint instead, start a new run",
            ),
        )
    return has_other_weights and not has_other_hardware
