"""Brings a restarted worker back to the point after its last push, from the snapshots that it saves."""

from collections.abc import Callable
from typing import Any

from .._errors import note, refused, warn
from .._runtime._connection import Connection
from .._state import _devices, _random, _tree
from .._state._progress import Place, Position, Target
from .._state._replica import Kind, Named
from .base import Strategy, shows_own_checkpoint, warn_about_unsaved_optimizer
from .local_state import LocalState

# For a tensor up to this size, a copy is cheaper than a checksum.
_SMALL_BYTES = 4096


def load(connection: Connection, starting_digest: str, resume: bool) -> None:
    """Implements `Strategy.load_restart_point`."""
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
        note("the script has loaded its own checkpoint, so no work is skipped; it gets the run's parameters")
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


class Resumer:
    """The saved positions and snapshots of one training."""

    def __init__(self, strategy: Strategy, catch_up: Callable[[], None]) -> None:
        """`catch_up` is called when a restarted script has reached the point at which it continues."""
        self._strategy, self._catch_up = strategy, catch_up
        self._connection, self._launcher = strategy.connection, strategy.launcher
        self._replica, self._progress = strategy.replica, strategy.progress
        self._point = strategy.connection.restart_point
        # The checksums that large integer tensors and masks have on any worker that has just started.
        self._initial_exact: dict[str, str] = {}
        # Whether the script has been restarted, and has not taken a step since.
        self.is_catching_up = False
        # Whether the snapshot that the script has resumed from has the run's current parameters.
        self.is_snapshot_current = False
        self._snapshot_position = self.pushed_position = self._progress.position(Place.BATCH)
        self._steps_at_safe_point = self._snapshot_position.steps

    @property
    def _local(self) -> LocalState:
        files: LocalState = self._point["files"]
        return files

    def record_initial_tensors(self) -> None:
        """Call this when the replica has the tensors that every worker starts with."""
        if exact := self._replica.names_of(Kind.EXACT):
            outline = self._replica.outline()
            self._initial_exact = self._replica.checksums(
                [n for n in exact if outline[n].nbytes > _SMALL_BYTES]
            )

    def resume(self, step: int) -> None:
        """Has the script head for its position after this many steps of the run."""
        snapshot, launcher = self._point.pop("snapshot"), self._launcher
        position = self._local.load_position(step, launcher.is_lockstep)
        own = self._local.load_own_position(step)
        self._progress.is_resized = position is not None and own is None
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
        self.is_catching_up = step > 0 and (has_started_before or launcher.mode != "fedavg")
        if not self._point["skips"]:
            return
        if position is not None and position.training == self._progress.training:
            self._head_for(
                position, snapshot if snapshot.get("position", [-1])[0] == position.training else {}
            )
        elif step and self._progress.training == 0 and launcher.mode != "fedavg":
            # Without a record, assume one batch per optimizer step.
            steps = step * (launcher.every_steps or 1)
            self._progress.batches_to_skip, steps = self._local.load_bookmark(step) or (steps, steps)
            self._replica.load_released_state(self._local.released_optimizer_file, steps)

    def _head_for(self, position: Position, snapshot: dict[str, Any]) -> None:
        position, rewinds = self._match_snapshot(position, snapshot)
        if self._launcher.must_resume_exactly and not self._resumes_exactly(position, snapshot):
            self._launcher.stop_run("the script's state after its last push was not saved")
        if not self._replica.skips_batches:
            # The script begins with its first epoch again, but with the saved optimizer and schedule.
            position = self._progress.position(Place.BATCH)._replace(steps=position.steps)

        def on_arrival() -> None:
            self._connection.is_skipping = False
            if rewinds:
                self._replica.rewind_shared_state(snapshot["shared"], position.steps)
            elif snapshot.get("shared") is not None:
                missed = max(position.steps - Position(*snapshot["position"]).steps, 0)
                self._replica.load_shared_state(snapshot["shared"], missed)
                if missed and self._connection.share == "updates":
                    warn(
                        "outdated-optimizer",
                        f"worker {self._launcher.rank} continues with optimizer state and state= objects "
                        f"that miss its last {missed} steps",
                        hint="this is expected after a restart, because they are saved less often than "
                        "pushes",
                    )
            if snapshot.get("rank") == self._launcher.rank:
                self._replica.load_own_state(snapshot["own"])
                self._load_exact_tensors(snapshot.get("exact", {}))
                _random.restore(snapshot["random"])
            self._catch_up()
            self.is_snapshot_current = self._replica.is_copy and snapshot.get("model") == self.model_digest()

        saved = _tree.loads(snapshot["progress"]) | {"cursors": {}} if snapshot else None
        self._connection.is_skipping = True
        self._progress.head_for(Target(position, saved, on_arrival, self._connection.start_over))
        if not self._replica.skips_batches:
            self._progress.arrive()

    def _resumes_exactly(self, position: Position, snapshot: dict[str, Any]) -> bool:
        """Whether the script takes the same steps from here, and in lockstep gets the same result too."""
        if not self._replica.skips_batches:
            return False
        if position.steps <= (Position(*snapshot["position"]).steps if snapshot else 0):
            return True
        # The worker was lost after its push, and before it saved the state that goes with that.
        if self._launcher.has_epoch_rounds:
            return False
        if self._launcher.is_lockstep and self._connection.share == "updates":
            return snapshot.get("shared") is None and not _has_objects(snapshot)
        return True

    def model_digest(self) -> str:
        """Returns a hash of the replica's variables."""
        return _tree.digest(self._replica.read_each(self._connection.variables.names))

    def _match_snapshot(self, position: Position, snapshot: dict[str, Any]) -> tuple[Position, bool]:
        """Returns the position to continue at, and whether the snapshot must be taken back to it."""
        if (
            self._launcher.is_site
            and snapshot
            and (self._launcher.has_epoch_rounds or position.place == Place.BATCH)
        ):
            if (saved := Position(*snapshot["position"])).steps < position.steps:
                # The update has counted, but the state after its steps is lost. A site's epochs need not
                # match the rounds, so it repeats those steps.
                return saved, False
        later = Position(*snapshot["position"]) if snapshot.get("rank") == self._launcher.rank else None
        if later is None or later.place == Place.FINISH or later.steps < position.steps:
            return position, False
        if later.steps == position.steps:
            # A snapshot from after the push may include the end of the epoch, which must not be repeated.
            return later, False
        # The run resumes from a checkpoint that is older than the snapshot.
        replays_epochs = not position.loops
        if not _has_objects(snapshot) and self._replica.can_rewind(snapshot["shared"], replays_epochs):
            return position, True
        warn(
            "skipped-steps",
            f"the script's state is {later.steps - position.steps} steps newer than the checkpoint on worker "
            f"{self._launcher.rank}, so these steps are not repeated",
            hint="a shorter `--checkpoint-every` loses less",
        )
        return later, False

    def before_push(self, step: int, position: Position | None, would_repeat_steps: bool) -> None:
        """Records where the script continues, so that the record exists if the push for this step counts."""
        self.pushed_position = position or self.pushed_position
        self._local.save_position(step, position)
        if would_repeat_steps:
            self._launcher.report_obstacle("the script would repeat the steps of its current epoch")
        self._strategy.report_unrestored()

    def safe_point(self, place: Place) -> None:
        """Saves a snapshot if one is due."""
        before, now = self._snapshot_position, self._progress.position(place)
        if self._launcher.is_site and now == before:
            return
        follows_step, self._steps_at_safe_point = now.steps != self._steps_at_safe_point, now.steps
        if (
            self._progress.target is not None
            or self._strategy.is_over
            or self.pushed_position.steps != now.steps
        ):
            return
        if now.steps:
            self._strategy.report_unrestored()
        if self._connection.client.is_ending():
            # A snapshot that is newer than the final checkpoint could make the resumed script skip steps.
            return
        # What the script does once per epoch, such as stepping a scheduler, is never more than a push old.
        is_new_epoch = now.epochs != before.epochs or place == Place.LOOP and not self._progress.counts_steps
        if is_new_epoch or follows_step and (self._launcher.is_site or self._local.is_snapshot_due):
            self.save_snapshot(now)

    def save_round(self, position: Position) -> None:
        """Saves a snapshot if the latest push has none."""
        if self._snapshot_position.steps < self.pushed_position.steps == self._progress.steps:
            self.save_snapshot(position)

    def refresh_snapshot(self) -> None:
        """Saves the latest snapshot again, unless a step has followed it."""
        if self._snapshot_position.steps == self._progress.steps:
            self.save_snapshot(self._snapshot_position)

    def _exact_tensors(self) -> Named:
        """Returns the changes that pushes do not carry, such as BatchNorm's count of batches."""
        names = self._replica.names_of(Kind.EXACT)
        now = self._replica.checksums([name for name in names if name in self._initial_exact])
        unchanged = dict(now.items() & self._initial_exact.items())
        return self._replica.read([name for name in names if name not in unchanged])

    def _load_exact_tensors(self, saved: Named) -> None:
        outline = self._replica.outline()
        shapes = {name: outline[name].shape for name in self._replica.names_of(Kind.EXACT)}
        self._replica.write({name: array for name, array in saved.items() if shapes.get(name) == array.shape})

    def save_snapshot(self, position: Position) -> None:
        """Saves everything that the script needs to continue at this position."""
        self._snapshot_position = position
        state = {
            "rank": self._launcher.rank,
            **self._point["origin"],
            "history": self._connection.history,
            "position": tuple(position),
            "progress": self._strategy.dump_progress(),
            "random": _random.capture(),
            "shared": None if position.place == Place.FINISH else self._replica.shared_state(),
            "own": self._replica.own_state(),
            "exact": self._exact_tensors(),
            "model": self.model_digest() if self._replica.is_copy and position.steps else None,
        }
        # A script that continued here would lack the gradients that it has accumulated.
        is_pending = self._strategy.is_in_step and position.place != Place.FINISH
        try:
            self._local.save_snapshot(state, position, is_pending)
        except TypeError as error:
            warn_about_unsaved_optimizer(error, "a restarted worker begins with a new one")


def _has_objects(snapshot: dict[str, Any]) -> bool:
    """Whether a snapshot has the contents of any `state=`."""
    return bool(snapshot) and any(_tree.loads(snapshot["progress"])["objects"])
