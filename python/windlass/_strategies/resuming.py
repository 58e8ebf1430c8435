"""Brings a restarted worker back to the point after its last push, from the snapshots that it saves."""

from typing import Any

from .._errors import note, refused, warn
from .._runtime._connection import Connection
from .._state import _devices, _random, _tree
from .._state._progress import Place, Position, Target
from .._state._replica import Kind, Named, Replica
from .assigning import Assigning
from .base import shows_own_checkpoint, warn_about_unsaved_optimizer
from .local_state import LocalState

# For a tensor up to this size, a copy is cheaper than a checksum.
_SMALL_BYTES = 4096


class Resuming(Assigning):
    """The part of `Pushing` that lets a worker restart on its own."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        self._point = connection.restart_point
        # The checksums that large integer tensors and masks have on any worker that has just started.
        self._initial_exact: dict[str, str] = {}
        # Whether the script has been restarted, and has not taken a step since.
        self._is_catching_up = False
        # Whether the snapshot that the script has resumed from has the run's current parameters.
        self.is_snapshot_current = False
        self._snapshot_position = self._pushed_position = self.progress.position(Place.BATCH)
        self._steps_at_safe_point = self._snapshot_position.steps

    @property
    def _local(self) -> LocalState:
        files: LocalState = self._point["files"]
        return files

    @classmethod
    def load_restart_point(cls, connection: Connection, starting_digest: str, resume: bool) -> None:
        files, training = LocalState(connection.launcher), connection.client.training()
        own = files.load_snapshot(may_borrow=False)
        digest, hardware = own.get("digest", starting_digest), _devices.hardware()
        has_moved = own.get("hardware", hardware) != hardware
        # A site's generators are not seeded, so its initial weights may differ on every start.
        has_other_weights = digest != starting_digest and not connection.launcher.is_site
        has_own_checkpoint = not resume or shows_own_checkpoint(has_other_weights, has_moved)
        if own and has_own_checkpoint:
            if connection.launcher.must_resume_exactly:
                connection.launcher.stop_run("the script would repeat the steps since its own checkpoint")
            note(
                "the script has loaded its own checkpoint, so no work is skipped; it gets the run's "
                "parameters"
            )
        skips = not (has_own_checkpoint or connection.launcher.starts_over)
        if training and not skips:
            raise refused(
                "the restarted script cannot skip the training loops that the other workers have finished",
                hint="loop over windlass.epochs() or windlass.steps() in each training",
            )
        # Another client's optimizer state is neither clipped nor noisy.
        snapshot = own or files.load_snapshot(may_borrow=not connection.launcher.has_client_privacy)
        origin = {"digest": starting_digest if has_moved else digest, "hardware": hardware}
        connection.restart_point = {"files": files, "origin": origin, "skips": skips, "snapshot": snapshot}
        connection.history, connection.resumed_training = snapshot.get("history", [])[:training], training
        connection.detach_history()
        connection.is_skipping = training > 0

    def _record_initial_exact(self) -> None:
        if exact := self.replica.names_of(Kind.EXACT):
            outline = self.replica.outline()
            self._initial_exact = self.replica.checksums(
                [n for n in exact if outline[n].nbytes > _SMALL_BYTES]
            )

    def _resume(self) -> None:
        snapshot, launcher = self._point.pop("snapshot"), self.launcher
        position = self._local.load_position(self.step, launcher.is_lockstep)
        own = self._local.load_own_position(self.step)
        self.progress.is_resized = position is not None and own is None
        if position and own and own.training == position.training and own.steps < position.steps:
            warn(
                "skipped-steps",
                f"the other workers took {position.steps - own.steps} steps while worker {launcher.rank} was "
                "gone, so it skips its data for those",
                hint="with `--membership fixed`, they wait for it",
            )
        if self._local.settle_pending_snapshot(position):
            snapshot = self._local.load_snapshot(may_borrow=False)
        # In fedavg, a new worker's first step is the first round that it is selected for.
        has_started_before = position is not None or snapshot.get("rank") == launcher.rank
        self._is_catching_up = self.step > 0 and (has_started_before or launcher.mode != "fedavg")
        if not self._point["skips"]:
            return
        if position is not None and position.training == self.progress.training:
            self._head_for(
                position, snapshot if snapshot.get("position", [-1])[0] == position.training else {}
            )
        elif self.step and self.progress.training == 0 and launcher.mode != "fedavg":
            # Without a record, assume one batch per optimizer step.
            steps = self.step * (launcher.every_steps or 1)
            self.progress.batches_to_skip, steps = self._local.load_bookmark(self.step) or (steps, steps)
            self.replica.load_released_state(self._local.released_optimizer_file, steps)

    def _head_for(self, position: Position, snapshot: dict[str, Any]) -> None:
        position, rewinds = self._match_snapshot(position, snapshot)
        if self.launcher.must_resume_exactly and not self._resumes_exactly(position, snapshot):
            self.launcher.stop_run("the script's state after its last push was not saved")
        if not self.replica.skips_batches:
            # The script begins with its first epoch again, but with the saved optimizer and schedule.
            position = self.progress.position(Place.BATCH)._replace(steps=position.steps)

        def on_arrival() -> None:
            self.connection.is_skipping = False
            if rewinds:
                self.replica.rewind_shared_state(snapshot["shared"], position.steps)
            elif snapshot.get("shared") is not None:
                missed = max(position.steps - Position(*snapshot["position"]).steps, 0)
                self.replica.load_shared_state(snapshot["shared"], missed)
                if missed and self.connection.share == "updates":
                    warn(
                        "outdated-optimizer",
                        f"worker {self.launcher.rank} continues with optimizer state and state= objects that "
                        f"miss its last {missed} steps",
                        hint="this is expected after a restart, because they are saved less often than "
                        "pushes",
                    )
            if snapshot.get("rank") == self.launcher.rank:
                self.replica.load_own_state(snapshot["own"])
                self._load_exact_tensors(snapshot.get("exact", {}))
                _random.restore(snapshot["random"])
            self._catch_up()
            self.is_snapshot_current = self.replica.is_copy and snapshot.get("model") == self._model_digest()

        saved = _tree.loads(snapshot["progress"]) | {"cursors": {}} if snapshot else None
        self.connection.is_skipping = True
        self.progress.head_for(Target(position, saved, on_arrival, self.connection.start_over))
        if not self.replica.skips_batches:
            self.progress.arrive()

    def _resumes_exactly(self, position: Position, snapshot: dict[str, Any]) -> bool:
        """Whether the script takes the same steps from here, and in lockstep gets the same result too."""
        if not self.replica.skips_batches:
            return False
        if position.steps <= (Position(*snapshot["position"]).steps if snapshot else 0):
            return True
        # The worker was lost after its push, and before it saved the state that goes with that.
        if self.launcher.has_epoch_rounds:
            return False
        if self.launcher.is_lockstep and self.connection.share == "updates":
            return snapshot.get("shared") is None and not _has_objects(snapshot)
        return True

    def _model_digest(self) -> str:
        return _tree.digest(self.replica.read_each(self.variables.names))

    def _match_snapshot(self, position: Position, snapshot: dict[str, Any]) -> tuple[Position, bool]:
        """Returns the position to continue at, and whether the snapshot must be taken back to it."""
        later = Position(*snapshot["position"]) if snapshot.get("rank") == self.launcher.rank else None
        if later is None or later.place == Place.FINISH or later.steps < position.steps:
            return position, False
        if later.steps == position.steps:
            # A snapshot from after the push may include the end of the epoch, which must not be repeated.
            return later, False
        # The run resumes from a checkpoint that is older than the snapshot.
        replays_epochs = not position.loops
        if not _has_objects(snapshot) and self.replica.can_rewind(snapshot["shared"], replays_epochs):
            return position, True
        warn(
            "skipped-steps",
            f"the script's state is {later.steps - position.steps} steps newer than the checkpoint on worker "
            f"{self.launcher.rank}, so these steps are not repeated",
            hint="a shorter `--checkpoint-every` loses less",
        )
        return later, False

    def _catch_up(self) -> None:
        """Undoes what a restarted script has loaded again, such as its pretrained weights."""
        self._is_catching_up, self.has_loaded_weights = False, False
        self.replica.tables.discard_loaded()
        self._return_to_pulled()

    def _before_push(self) -> None:
        """Records the script's position, so that the record exists if the push counts."""
        position = self._next_position()
        self._pushed_position = position or self._pushed_position
        self._local.save_position(self.step, position)
        if self._would_repeat_steps():
            self.launcher.report_obstacle("the script would repeat the steps of its current epoch")
        self.report_unrestored()

    def _next_position(self) -> Position | None:
        return self.progress.next_position()

    def _would_repeat_steps(self) -> bool:
        """Without a loader, a script can resume only where an iteration of `windlass.epochs` begins."""
        return self.progress.is_in_bare_epoch

    def safe_point(self, place: Place) -> None:
        before, now = self._snapshot_position, self.progress.position(place)
        follows_step, self._steps_at_safe_point = now.steps != self._steps_at_safe_point, now.steps
        if self.progress.target is not None or self.is_over or self._pushed_position.steps != now.steps:
            return
        if now.steps:
            self.report_unrestored()
        if self.client.is_ending():
            # A snapshot that is newer than the final checkpoint could make the resumed script skip steps.
            return
        # What the script does once per epoch, such as stepping a scheduler, is never more than a push old.
        is_new_epoch = now.epochs != before.epochs or place == Place.LOOP and not self._counts_steps()
        if is_new_epoch or follows_step and (self.launcher.is_site or self._local.is_snapshot_due):
            self._save_snapshot(now)

    def refresh_saved_state(self) -> None:
        if self._snapshot_position.steps == self.progress.steps:
            self._save_snapshot(self._snapshot_position)

    def _exact_tensors(self) -> Named:
        """Returns the changes that pushes do not carry, such as BatchNorm's count of batches."""
        names = self.replica.names_of(Kind.EXACT)
        now = self.replica.checksums([name for name in names if name in self._initial_exact])
        unchanged = dict(now.items() & self._initial_exact.items())
        return self.replica.read([name for name in names if name not in unchanged])

    def _load_exact_tensors(self, saved: Named) -> None:
        outline = self.replica.outline()
        shapes = {name: outline[name].shape for name in self.replica.names_of(Kind.EXACT)}
        self.replica.write({name: array for name, array in saved.items() if shapes.get(name) == array.shape})

    def _counts_steps(self) -> bool:
        return self.progress.loop is not None and self.progress.loop.counts_steps

    def _save_snapshot(self, position: Position) -> None:
        self._snapshot_position = position
        state = {
            "rank": self.launcher.rank,
            **self._point["origin"],
            "history": self.connection.history,
            "position": tuple(position),
            "progress": self.dump_progress(),
            "random": _random.capture(),
            "shared": None if position.place == Place.FINISH else self.replica.shared_state(),
            "own": self.replica.own_state(),
            "exact": self._exact_tensors(),
            "model": self._model_digest() if self.replica.is_copy and position.steps else None,
        }
        # A script that continued here would lack the gradients that it has accumulated.
        is_pending = self.is_in_step and position.place != Place.FINISH
        try:
            self._local.save_snapshot(state, position, is_pending)
        except TypeError as error:
            warn_about_unsaved_optimizer(error, "a restarted worker begins with a new one")


def _has_objects(snapshot: dict[str, Any]) -> bool:
    """Whether a snapshot has the contents of any `state=`."""
    return bool(snapshot) and any(_tree.loads(snapshot["progress"])["objects"])
