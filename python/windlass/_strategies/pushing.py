"""What the strategies have in common in which the servers hold the model, and workers push to it."""

import functools
import math
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._errors import note, refused, warn
from .._runtime import _agreement, _exit
from .._runtime._connection import Connection
from .._runtime._federation import discard_update
from .._state import _devices, _model_file, _random, _tree
from .._state._constants import Constants
from .._state._layout import Flat, flatten
from .._state._measures import is_finite
from .._state._progress import Place, Position, Target
from .._state._replica import Kind, Loss, Named, Replica
from .background import BackgroundPush
from .base import Strategy, shows_own_checkpoint
from .local_state import LocalState
from .store import CoordinatorStore

_WEIGHT_MAX, _EXAMPLES_PER_PUSH_MAX = 1 << 24, (1 << 32) - 1
# For a tensor up to this size, a copy is cheaper than a checksum.
_SMALL_BYTES = 4096


class Pushing(Strategy):
    """A strategy whose worker pushes to the servers, restarts on its own, and resumes after its last push."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        # The run's step as of the last pull, and whether the training was over then.
        self.step, self._has_no_more_steps = 0, False
        # The result of the last pull, and the replica's parameters that the next push is relative to.
        self.values = self.base = connection.values
        self._point, self._store = connection.restart_point, CoordinatorStore(connection)
        # The running statistics for which a push holds the values, rather than their change.
        self._mixed = [self.variables.names[index] for index in self.client.mixed_variables()]
        # The parameters that have not been trained so far.
        self._frozen = {name for name, kind in replica.kinds().items() if kind is Kind.FROZEN}
        self._constants = Constants(self.variables, replica, {}, self.launcher.directory)
        # The pulls at which variables could have become constants again.
        self._unsettled_pulls = 0
        # The checksums that large integer tensors and masks have on any worker that has just started.
        self._initial_exact: dict[str, str] = {}
        # Whether the script has been restarted, and has not taken a step since.
        self._is_catching_up = False
        # Whether the snapshot that the script has resumed from has the run's current parameters.
        self.is_snapshot_current = False
        self._snapshot_position = self._pushed_position = self.progress.position(Place.BATCH)
        self._steps_at_safe_point = self._snapshot_position.steps
        # The examples that the next push reports, if they are not also its weight.
        self._pushed_work: int | None = None
        self._background_push: BackgroundPush | None = None
        if self.launcher.syncs_in_background:
            self.client.compute_ahead()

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
                "the restarted script cannot skip the trainings that the other workers have finished",
                hint="loop over windlass.epochs() or windlass.steps() in each training",
            )
        # Another client's optimizer state is neither clipped nor noisy.
        snapshot = own or files.load_snapshot(may_borrow=not connection.launcher.has_client_privacy)
        origin = {"digest": starting_digest if has_moved else digest, "hardware": hardware}
        connection.restart_point = {"files": files, "origin": origin, "skips": skips, "snapshot": snapshot}
        connection.history, connection.resumed_training = snapshot.get("history", [])[:training], training
        connection.detach_history()
        connection.is_skipping = training > 0

    def start(self) -> None:
        training = self.progress.training
        if not self.fits_servers():
            raise refused(
                "a later training has other trainable tensors than the first, which "
                f'share="{self.connection.share}" does not support',
                hint='train it in a separate run, or use `--mode sync` with share="average"',
            )
        key = f"start of training {training}"
        if training > 0:
            self._store.announce(key, b"ready")
        if training > self.connection.resumed_training:
            if self.launcher.rank == 0:
                # A slower worker may not have fetched the previous result yet.
                self._store.wait_for_all(key)
                self._assign(_tree.serialize({"tensors": self.variables.remainder(self.replica)}))
            self.client.begin_training(training)
        # A pull is exact unless it is compressed, but it may leave frozen parameters alone. After the
        # training, it returns nothing.
        needs_values = self.launcher.is_compressed or bool(self._frozen) or self.client.is_idle()
        candidates = self._candidates()
        self._declare_constants(self.replica.read(candidates))
        self._load_exact(with_values=needs_values, with_state=True)
        if differing := self._constants.moving.keys() & candidates:
            written = {n: a for n, a in self._constants.views(self.values).items() if n in differing}
            self._declare_constants(self.replica.as_stored(written))
        if exact := self.replica.names_of(Kind.EXACT):
            outline = self.replica.outline()
            self._initial_exact = self.replica.checksums(
                [n for n in exact if outline[n].nbytes > _SMALL_BYTES]
            )
        self._record_step(self.client.pull(self.values))
        self.load_pulled()
        self.connection.is_skipping = False
        if training == self.connection.resumed_training:
            self._resume()
        _random.diverge(self.launcher.rank)
        self._joined_checksums = self._model_checksums()

    def _candidates(self) -> list[str]:
        """Returns the variables that may be constants."""
        frozen = [Kind.FROZEN] if self.connection.share == "updates" else []
        return self.variables.exact_names(self.replica, Kind.STATISTIC, *frozen)

    def _declare_constants(self, arrays: Named) -> None:
        """Adds constants with the replica's contents. The servers send those for which theirs differ."""
        contents = {name: self.values[self.variables.places[name]] for name in self._constants.checksums}
        contents |= {name: flatten(array) for name, array in arrays.items()}
        if not (contents or self.connection.has_constants):
            return
        self.client.declare_constants(self.variables.some_pieces(contents))
        self._constants = Constants(self.variables, self.replica, contents, self.launcher.directory)
        self.values = self.base = self._constants.buffer(moving=self.values)
        self.connection.values, self.connection.has_constants = self.values, True

    def _settle(self) -> None:
        """Makes variables constants again after a change, such as loading a pretrained base.

        The attempts become ever rarer, because a target network keeps changing.
        """
        if self._unsettled_pulls and self._frozen.isdisjoint(self._constants.moving):
            return
        self._unsettled_pulls += 1
        if self._unsettled_pulls.bit_count() == 1:
            pulled, protected = self._constants.views(self.values), self._protected_names()
            own = self.replica.read([name for name in self._candidates() if name in pulled])
            if settled := {n: a for n, a in own.items() if n in protected or np.array_equal(a, pulled[n])}:
                self._declare_constants(settled)

    def _fetch(self, into: Flat, with_state: bool = False) -> NDArray[np.uint8]:
        """Fetches parameters to load. Afterward, all variables that differ from the replica's are moving."""
        state, are_constant = self.client.fetch_changes(into, with_state)
        self._constants.release_received(are_constant)
        self._constants.release_edited()
        return state

    def _load_exact(self, with_values: bool, with_state: bool) -> None:
        """Loads what the servers store. No push may follow before the next pull."""
        self.client.forget_pull()
        state = self._fetch(self.values, with_state) if with_values else self.client.fetch(None, with_state)
        if len(state):
            tensors, kinds = self.replica.with_own_names(_tree.loads(state)["tensors"]), self.replica.kinds()
            # Joining has read these already.
            own = self.replica.read([n for n in tensors if n in kinds and n not in self.variables.places])
            self.replica.write({n: tensors[n] for n, a in own.items() if not np.array_equal(a, tensors[n])})
        if with_values:
            self.replica.write(self._constants.views(self.values))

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
        if self.launcher.is_federated and not self.launcher.takes_local_steps:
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

    def _prepare(self) -> None:
        # Any edit before the first step counts as loading, because every worker makes the same one.
        if edited := {name for name, _ in self._model_checksums().items() - self._joined_checksums.items()}:
            self.weights_loaded(edited if edited.issubset(self.variables.statistics) else None)
        if self._is_catching_up:
            self.has_loaded_weights = False
            self.replica.tables.discard_loaded()
            self._return_to_pulled()
        # A pull carries these only if the servers store them, and does so exactly.
        unshared = (
            self._frozen if self.launcher.is_compressed else self._frozen - self.variables.places.keys()
        )
        if unshared and self.launcher.size > 1:
            digest = _tree.digest(self.replica.checksums(sorted(unshared)).values())
            _agreement.record("frozen", f"training {self.progress.training}", digest)

    def before_step(self) -> None:
        super().before_step()
        if self._is_catching_up and self.has_loaded_weights:
            self._catch_up()
        self._is_catching_up = False
        if self._has_no_more_steps and self._stopped_at is None and self.client.is_idle():
            warn(
                "ignored-steps",
                "this training had already finished before the restart, so the script's steps are undone",
                hint="to skip them, loop over windlass.epochs() or windlass.steps()",
            )
            self._return_to_pulled()
            self._undo_further_steps()
        self._assign_loaded_weights()

    def _assign_loaded_weights(self) -> None:
        if self.has_loaded_weights and not self.is_over and self.progress.target is None:
            self.has_loaded_weights = False
            link = self.launcher
            if self.progress.steps and link.rank == 0 and link.size > 1 and not link.is_lockstep:
                warn(
                    "overwritten-updates",
                    "the weights that worker 0 has loaded overwrite whatever faster workers have pushed "
                    "since they loaded theirs",
                    hint="to avoid that, finish the training before you load them, and then join again",
                )
            self._adopt_loaded_weights()
            self.replica.tables.discard_loaded()

    def _adopt_loaded_weights(self) -> None:
        self._on_assignment()
        if self.launcher.rank != 0:
            return
        if (names := self._loaded_names) and names.issubset(self.variables.statistics):
            # Without a loader, the first forward pass looks like this. Faster workers keep their steps.
            self.check_finite()
            self._publish(self.variables.some_pieces(self.replica.read(names)))
        else:
            self._assign()

    def _on_assignment(self) -> None:
        """Makes the replica's current tensors those that the next push starts from."""
        self._wait_for_background_push()
        self._constants.release_edited()
        self.base = self._constants.pack(self._constants.buffer())

    def _assign(self, state: _tree.Serialized | None = None) -> None:
        self.check_finite()
        if state is None:
            self._publish(self.variables.pieces(self.replica))
        else:
            self.client.publish(self.variables.pieces(self.replica), state.pieces)

    def _publish(self, values: Sequence[Flat]) -> None:
        """Replaces the servers' variables, and any embedding tables that the script has loaded."""
        (self.replica.tables or self.client).publish(values)

    def load_pulled(self) -> None:
        """Gives the replica the moving variables of the last pull."""
        self._notice_pulled_constants()
        self._load(self.values)
        self._settle()
        self.base, constants = self.values, self._constants
        if self.replica.rounds_parameters:
            # The rounding error must not count as a change.
            others = constants.moving.keys() & {*self._protected_names(), *self.variables.statistics}
            stored = self.replica.as_stored(constants.views(self.values, without=others))
            self.base = constants.pack(constants.buffer(), stored | self.replica.read(others))

    def _return_to_pulled(self) -> None:
        """Like `load_pulled`, if the script may have edited constants since they were last checked."""
        self._constants.release_edited()
        self.load_pulled()

    def _notice_pulled_constants(self) -> None:
        if self._constants.checksums:
            self._constants.release_received(self.client.constants())

    def _protected_names(self) -> Collection[str]:
        """Returns the variables that a pull must leave alone."""
        return ()

    def _load(self, flat: Flat) -> None:
        self.replica.write(self._constants.views(flat, without=self._protected_names()))

    def _check_frozen(self, hint: str) -> None:
        """Notices tensors that the script has unfrozen."""
        kinds = self.replica.kinds() if self._frozen else {}
        for name in [name for name in kinds if name in self._frozen and kinds[name] is Kind.PARAMETER]:
            if name not in self.variables.places:
                raise refused(f"{name} was frozen at the start, so the servers do not store it", hint=hint)
            self._frozen.remove(name)

    def _counted(self, examples: int) -> int:
        """Within an epoch, a step without examples repeats a batch. Elsewhere, its batch is unknown."""
        return examples if self.progress.is_in_epoch else max(examples, 1)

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

    def _push(
        self,
        pieces: Sequence[Flat],
        examples: int,
        loss: Loss | None,
        lr: float | None = None,
        in_background: bool = False,
    ) -> None:
        """Pushes, and pulls the result into `values`."""
        if not all(is_finite(piece) for piece in pieces):
            if not self.launcher.is_federated:
                self.connection.diverge(f"the update of worker {self.launcher.rank} is not finite")
            discard_update(self.client, self.client.worker(), self.launcher.is_site)
            return self._record_step(self.client.pull(self.values))
        examples = min(examples, _WEIGHT_MAX * self.launcher.local_epochs, _EXAMPLES_PER_PUSH_MAX)
        loss = math.nan if loss is None else float(loss)
        push_pull = functools.partial(
            self.client.push_pull,
            pieces,
            examples,
            loss,
            self.values,
            None,
            lr,
            in_background,
            self._pushed_work,
        )
        if in_background:
            self.has_overlapped, self._deferred_metrics = True, {}
            self._background_push = BackgroundPush(self.client, push_pull)
        else:
            self._record_step(push_pull())

    def _wait_for_background_push(self) -> bool:
        """Returns whether there was such a push. Its reply is in `values` then."""
        push, self._background_push = self._background_push, None
        if push is not None:
            deferred, self._deferred_metrics = self._deferred_metrics, None
            self._record_step(push.wait())
            if deferred:
                self.log(deferred)
        return push is not None

    def log(self, metrics: dict[str, float]) -> None:
        # A second value would overwrite the deferred one, so this waits for the push instead.
        if self._background_push is not None and (deferred := self._deferred_metrics or {}).keys() & metrics:
            self.client.log(deferred)
            deferred.clear()
        super().log(metrics)

    def _record_step(self, step: int | None) -> None:
        _exit.failure = None
        if step is not None and step < self.step and not self.launcher.is_site:
            if self.launcher.recovers_exactly:
                self.launcher.stop_run("the run has rolled back, and the script would not repeat its steps")
            warn(
                "skipped-steps",
                "the run has rolled back to a checkpoint, and the script does not repeat the steps that it "
                "has taken or the weights that it has loaded since",
                hint="a shorter `--checkpoint-every` loses less",
            )
        self.step = self.step if step is None else step
        self._has_no_more_steps = step is None

    def _stop_if_asked(self) -> None:
        is_cut_short = self._has_no_more_steps and self.client.is_open() and not self.client.is_idle()
        if is_cut_short and self.client.is_federation():
            warn(
                "ignored-steps",
                "too few sites are still training for a quorum, so the remaining steps of worker "
                f"{self.launcher.rank} have no effect",
                hint="this is expected for a site that joined late, or that has more epochs than the others",
            )
        if self._has_no_more_steps or self.client.is_stopping():
            self._stop()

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
            warn(
                "unsaved-state",
                f"the optimizer's state cannot be saved ({error}), so a restarted worker begins with a "
                "new one",
                hint="keep only tensors, numbers and containers in the state_dict() of optimizers and "
                "schedulers",
            )

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        if self.connection.is_skipping or self.connection.has_left:
            return value
        # After the training, all workers are at the same point.
        return self._store.mean(
            value, weight, key, (self.progress.training, (1 << 62) if self.is_finished else self.step)
        )

    def _final_edits(self) -> dict[str, Flat]:
        """Returns the variables that the script has edited since its last push, with NaN where it has not."""
        return {}

    def _load_result(self, edits: dict[str, Flat]) -> None:
        """Gives the replica the servers' variables, except for the elements of `_final_edits`."""
        result = self._constants.buffer()
        self._fetch(result)
        for name, edited in edits.items():
            np.copyto(result[self.variables.places[name]], edited, where=~np.isnan(edited))
        self.replica.write(self._constants.views(result))

    def _push_remainder(self) -> None:
        """Pushes the steps that the servers do not have yet."""

    def _is_first_survivor(self, key: str) -> bool:
        """Whether this worker is the first of those that train on without rank 0."""
        rank = self.launcher.rank
        return rank > 0 and not self.is_over and self._store.first_present(key) == rank

    def _finish(self) -> None:
        training, key = self.progress.training, f"result of training {self.progress.training}"
        edits = {} if self.has_loaded_weights or self.is_over else self._final_edits()
        has_result = self.launcher.rank == 0 and (self.has_loaded_weights or bool(edits))
        self._push_remainder()
        if has_result:
            self._store.announce(key, b"loading")
        # Afterward, rank 0 may be gone because it has finished, so this is checked before as well.
        stands_in = self._is_first_survivor(key)
        self.client.finish_training(training)
        stands_in = stands_in and self._is_first_survivor(key)
        # Weights that rank 0 has loaded after its last step are the result, whatever the others have pushed.
        if has_result:
            if edits:
                self._load_result(edits)
            self._assign()
            self._store.announce(key, b"loaded")
        else:
            self._store.wait_while(key, b"loading")
        self.replica.tables.discard_loaded()
        self._load_exact(with_values=True, with_state=False)
        self.check_finite()
        _random.reseed(self.launcher.seed, training)
        self._record_result()
        if self.launcher.model_copy is not None and self.client.is_federation():
            _model_file.save(Path(self.launcher.model_copy), self.replica)
        elif stands_in:
            self._save_model()
            warn(
                "lost-rank-0",
                f"worker 0 is gone, so worker {self.launcher.rank} completes the final model, and what the "
                "script does only on rank 0, such as saving, does not happen",
                hint="load model.safetensors from the run directory",
            )
        self._save_snapshot(self.progress.position(Place.FINISH))


def _has_objects(snapshot: dict[str, Any]) -> bool:
    """Whether a snapshot has the contents of any `state=`."""
    return bool(snapshot) and any(_tree.loads(snapshot["progress"])["objects"])
