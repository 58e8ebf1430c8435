"""The strategy "updates": each worker runs the script's optimizers, and pushes the change that they make."""

import math
import time
from collections.abc import Collection, Sequence

import numpy as np

from .._errors import if_script_joins, note, refused, warn
from .._runtime import _island
from .._runtime._connection import Connection
from .._runtime._epoch_body import EpochBody
from .._runtime._federation import run_validation
from .._state import _model_file
from .._state._layout import Flat, flatten
from .._state._local_tensors import SITE_DIRECTORY, LocalTensors
from .._state._measures import is_finite
from .._state._progress import Place, Position
from .._state._replica import Loss, Named, Replica
from .._state._statistics import as_pushed
from .pushing import Pushing
from .round_edits import RoundEdits
from .spikes import SpikeCheck

# Outside async and ssp, a worker continues after a background push from a weighted mean of its parameters and
# the servers' reply. This is the weight of the local parameters.
_LOCAL_WEIGHT = np.float32(0.5)
# A recovery loses what the workers have announced, so a wait for their first pulls must end.
_START_SECONDS = 30
_UNFREEZE_HINT = "unfreeze it before training begins, or use `--mode sync`"


class Updates(Pushing):
    """The strategy that pushes an update after each step, `--sync-every` interval or federated round."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        launcher = connection.launcher
        self._takes_local_steps = launcher.takes_local_steps or launcher.is_federated
        # Local progress since the last push.
        self._local_steps, self._local_examples, self._last_sync = 0, 0, time.monotonic()
        # The value of `_local_steps` at the end of each of this round's epochs.
        self._epoch_ends: set[int] = set()
        self._loss_sum, self._loss_examples, self._batch_size = 0.0, 0, 1
        # The replica's variables as of the last background push.
        self._sent = self.base
        # The checksums of the variables that pulls leave alone, or None before the first pull.
        self._protected: dict[str, str] | None = None
        # Whether `_undo_rounding` has run since the last step.
        self._is_exact = False
        self._is_delta_finite = True
        # In lockstep, the step of this process's first pull.
        self._first_step: int | None = None
        # A plain average of the workers' models takes replaced parameters as they are.
        is_plain_average = launcher.mode in ("fedavg", "fedasync") or (
            launcher.mode == "sync" and not launcher.takes_local_steps
        )
        checks_first = replica.is_copy and not self._takes_local_steps
        self._spikes = None if is_plain_average or launcher.size == 1 else SpikeCheck(checks_first)
        self._look_ahead, self._looks_ahead = self.client.look_ahead(), self.client.looks_ahead()
        self._edits = RoundEdits(launcher, replica)
        # The current epoch of a plain loop, if its round includes the code after the batches.
        self._body: EpochBody | None = None
        # The steps as of the latest push and of the latest end of an epoch's batches.
        self._pushed_steps = self._steps_at_last_batches = 0
        # Whether the script has loaded weights between its batches and the end of this round, or of any.
        self._has_loaded_in_round = self._loads_in_rounds = False
        directory = SITE_DIRECTORY if launcher.is_site else f"worker-{launcher.rank}.local"
        self._local_tensors = LocalTensors(replica, launcher.directory / directory)
        # The local tensors that an earlier process of this worker has left.
        self._inherited: Named = {}

    @property
    def _delta(self) -> Flat:
        return self._constants.update

    @property
    def _ends_rounds_late(self) -> bool:
        """Whether a round includes what the script does after its batches, such as clipping its update."""
        is_client = self.launcher.is_private or self.validate is not None
        return is_client and self.launcher.has_epoch_rounds and not self.replica.is_copy

    @property
    def _follows_batches(self) -> bool:
        """Whether the script has finished the batches of such a round, but not yet the round."""
        return self._ends_rounds_late and self._local_steps in self._epoch_ends

    @property
    def _place(self) -> str:
        """Names the current point of the training alike on all workers that have the same global model."""
        moment = self.step if self.launcher.mode == "fedavg" else self.progress.steps
        return f"{self.progress.training}:{moment}"

    def start(self) -> None:
        if self.launcher.has_epoch_rounds and self.launcher.is_site:
            self._edits.before_first_pull()
        super().start()
        self._edits.after_first_pull()
        if self.replica.local and not self.client.validates_only():
            repeats_round = self.launcher.mode == "fedavg" and not self._has_no_more_steps
            self._inherited = self._local_tensors.read(self.step if repeats_round else None)
            self._load_inherited()
        if self.launcher.is_lockstep:
            self._first_step = self.step
            self._store.announce(f"pulled for training {self.progress.training}", b"yes")

    def _load_inherited(self) -> None:
        if self._inherited:
            self.replica.write(self._inherited)

    def _catch_up(self) -> None:
        super()._catch_up()
        self._load_inherited()

    def load_pulled(self) -> None:
        if self._protected is None:
            self._protected = self.replica.checksums(self._names_to_protect())
        super().load_pulled()

    def _names_to_protect(self) -> list[str]:
        """Returns the variables that must stay out of the exchange until this worker changes them."""
        if self.launcher.is_compressed:
            # A lossy codec must not round frozen parameters.
            return list(self._stored_frozen())
        # The update of a mask with infinite elements would be NaN.
        return self.replica.non_finite(self._stored_frozen())

    def _stored_frozen(self) -> set[str]:
        return self._frozen & self.variables.places.keys()

    def _protected_names(self) -> Collection[str]:
        return self._protected or ()

    def _notice_edits(self) -> None:
        """Notices the constants and the protected variables that the script has changed."""
        constants, protected = self._constants.checksums, self._protected or {}
        now = self.replica.checksums(constants | protected).items()
        self._constants.release(name for name, _ in constants.items() - now)
        for name, _ in protected.items() - now:
            del protected[name]

    def _adopt_loaded_weights(self) -> None:
        names, places = self._loaded_names, self.variables.places
        if names is None or names >= places.keys():
            return super()._adopt_loaded_weights()
        # The rest of the model keeps the local steps of every worker.
        loaded = self.replica.copy(names & places.keys())
        self._constants.release_edited()
        self._merge_background_reply(self._constants.pack(self._constants.buffer()))
        self.replica.write(loaded)
        self._rebase(loaded)
        if self.launcher.rank == 0:
            self.check_finite()
            if self.step == self._first_step:
                # A worker that is slow to start would otherwise begin this step with the loaded weights.
                self._store.wait_for_all(f"pulled for training {self.progress.training}", _START_SECONDS)
            self._publish(self.variables.some_pieces(loaded))

    def _on_assignment(self) -> None:
        self._wait_for_background_push()
        self._rebase(self.variables.names)

    def _rebase(self, names: Collection[str]) -> None:
        """Measures the next update of these variables from their current values."""
        constants = self._constants
        constants.release_edited()
        local = self.replica.read([name for name in names if name in constants.moving])
        self.base = constants.pack(constants.buffer(moving=self.base), local)
        if self._protected:
            self._protected |= self.replica.checksums(self._frozen.intersection(names, self._protected))

    def weights_loaded(self, names: Collection[str] | None = None) -> None:
        super().weights_loaded(names)
        if names is None or self.variables.places.keys() <= set(names):
            self._look_ahead.forget_step()
        if self._follows_batches:
            self._has_loaded_in_round = True
        elif not self._is_catching_up:
            places = self.variables.places
            self._edits.on_load(places if names is None else places.keys() & names, self._place)

    def safe_point(self, place: Place) -> None:
        if place == Place.BATCH:
            self._edits.check()
        super().safe_point(place)

    def before_step(self) -> None:
        self._edits.check()
        super().before_step()

    def _after_step(self, examples: int, loss: Loss | None) -> None:
        self._local_steps += 1
        self._is_exact = False
        self._local_examples += self._counted(examples)
        self._batch_size = self._counted(examples) or self._batch_size
        if loss is not None and self.replica.has_running_loss:
            self._loss_sum, self._loss_examples = loss, 1
        elif loss is not None:
            self._loss_sum = self._loss_sum + loss * self._batch_size
            self._loss_examples += self._batch_size
        if self._takes_local_steps or self.launcher.syncs_in_background:
            self.client.step_alone()
        self._check_epoch_length()
        if self._is_due() or self._background_push is not None and self._background_push.is_done():
            self._synchronize()
            if self.launcher.has_epoch_rounds:
                self._edits.on_update_sent(self._place)
        if self._local_steps:
            self.replica.take_sample()
            if not self.launcher.is_private:
                self.client.set_local_examples(self._local_work())

    def _local_work(self) -> int:
        """Returns the examples that the next push would report."""
        return self._local_examples

    def _check_epoch_length(self) -> None:
        sees_epochs = self.progress.is_in_epoch if self.replica.is_copy else self.progress.is_tracked
        if self.launcher.has_epoch_rounds and not (self.epoch_examples or sees_epochs):
            raise refused(
                f"`--mode {self.launcher.mode}` pushes after each epoch, but the length of an epoch is "
                "unknown",
                hint=if_script_joins("pass the loader to join(), ", otherwise="")
                + "partition the data with windlass.shard(), or set `--sync-every`",
            )

    def _is_due(self) -> bool:
        if self.launcher.has_epoch_rounds:
            loop = self.progress.loop
            is_ended_by_script = self.progress.is_in_epoch or loop is not None and not loop.counts_steps
            is_ended_by_script = is_ended_by_script and not self.replica.is_copy
            round_examples = self.epoch_examples * self.launcher.local_epochs
            return not is_ended_by_script and 0 < round_examples <= self._local_examples
        steps, seconds = self.launcher.every_steps, self.launcher.every_seconds
        if seconds is not None:
            return time.monotonic() - self._last_sync >= seconds
        return self._local_steps >= (steps or 1)

    def begin_batches(self) -> None:
        loop = self.progress.loop
        if self._ends_rounds_late and loop is not None and not loop.counts_steps:
            self._note_epoch_end()
        else:
            self.end_epoch()
        # The processes of an island end a round together, in a call that they all make.
        if self._ends_rounds_late and loop is None and _island.current is None:
            self._body = EpochBody()

    def end_batches(self) -> None:
        earlier, self._steps_at_last_batches = self._steps_at_last_batches, self.progress.steps
        if self._ends_rounds_late:
            self._note_epoch_end()
            self._edits.after_batches()
            if self.progress.loop is None and not (self._body and self._body.await_end(self._end_body)):
                note(
                    "the next global model arrives with the first batch of the next epoch; to have it when "
                    "the epoch begins, loop over windlass.epochs()"
                )
        elif self.launcher.has_epoch_rounds:
            self.end_epoch()
        elif self._pushed_steps > earlier and (self.launcher.is_private or not self._local_steps):
            self._edits.on_update_sent(self._place)
        self._await_batches()

    def _push_epoch(self) -> None:
        if self._local_steps and not self.has_loaded_weights:
            self._synchronize(is_last=True)
        elif self._background_push is not None and self.has_loaded_weights:
            self._wait_for_background_push()
        elif self._background_push is not None:
            self._notice_edits()
            local = self._constants.pack(self._constants.spare(self._sent))
            self._merge_background_reply(local, has_stepped=False)

    def _undo_rounding(self) -> None:
        if not (self._is_exact or self._final_edits()):
            self._load_result({})
            self._rebase(self.variables.names)
            self._is_exact = True

    def _pull_again(self) -> None:
        # What the script has changed since its last step, such as by clamping, belongs to its next update.
        self._notice_edits()
        ignored = {*self._protected_names(), *self.variables.statistics}
        base = self._constants.views(self.base, without=ignored)
        edits = {n: a - base[n] for n, a in self.replica.read(base).items() if not np.array_equal(a, base[n])}
        super()._pull_again()
        if edits:
            self.replica.write(
                {name: array + edits[name] for name, array in self.replica.read(edits).items()}
            )

    def _end_body(self) -> None:
        if self._local_steps and not (self.is_over or self.is_finished):
            self.replica.wait_for_steps()
            self.end_epoch()
            # The loop that has continued may be an inner one, which an edit still follows.
            if not self._local_steps:
                self._edits.on_update_sent(self._place)

    def _close_body(self) -> None:
        body, self._body = self._body, None
        if body is not None:
            body.close()

    def end_epoch(self) -> None:
        self._close_body()
        # Outside a step, the script would not see the pulled parameters, and would continue from its own.
        if not self.replica.is_copy:
            self.count_epoch()

    def _note_epoch_end(self) -> None:
        if self._local_steps:
            self._local_examples += self.take_unreported()
            self._epoch_ends.add(self._local_steps)

    def count_epoch(self) -> None:
        """Pushes the local steps, if this epoch completes a round. An epoch without steps does not count."""
        if not (self.launcher.has_epoch_rounds and self._local_steps):
            return
        self._note_epoch_end()
        if self._has_loaded_in_round:
            # These weights are the result of this worker's round, and do not replace those of the run.
            self.has_loaded_weights, self._has_loaded_in_round, self._loads_in_rounds = False, False, True
        if len(self._epoch_ends) >= self.launcher.local_epochs:
            self._edits.before_update()
            self._assign_loaded_weights()
            self._synchronize()
            if not self._ends_rounds_late:
                self._edits.on_update_sent(self._place)

    def _next_position(self) -> Position | None:
        position = super()._next_position()
        return self.progress.next_epoch_position() if position is None and self._epoch_ends else position

    def _would_repeat_steps(self) -> bool:
        # The restarted script finds out whether it was lost between the end of a round and the next epoch.
        return super()._would_repeat_steps() and not self.launcher.has_epoch_rounds

    def _synchronize(self, is_last: bool = False) -> None:
        self._check_frozen(_UNFREEZE_HINT)
        self._notice_edits()
        constants, local = self._constants, None
        if self.launcher.syncs_in_background:
            local = constants.pack(constants.spare(self._sent))
            if self._merge_background_reply(local):
                if self._has_no_more_steps:
                    return self._after_pull()
                if not (is_last or self._is_due()):
                    return
        self._compute_delta(self.replica.read(constants.moving) if local is None else constants.views(local))
        self._before_push()
        examples, self._local_steps, self._local_examples = self._local_examples, 0, 0
        self._epoch_ends.clear()
        self.client.set_local_examples(0)
        loss = float(self._loss_sum) / self._loss_examples if self._loss_examples else None
        self._loss_sum, self._loss_examples = 0.0, 0
        if local is not None and not is_last:
            self._take_corrected_step(local)
            # The rounding of a merged reply must not count as a change.
            self._sent = self._constants.pack(local) if self.replica.rounds_parameters else local
            self._push([self._delta], examples, loss, in_background=True)
        else:
            self._push([self._delta], examples, loss)
        if self._background_push is None:
            self.load_pulled()
        self._after_pull()
        self._pushed_steps = self.progress.steps
        self._last_sync = time.monotonic()

    def _before_push(self) -> None:
        super()._before_push()
        if not self.replica.local:
            return
        if self._is_delta_finite:
            self._local_tensors.save()
        else:
            # The update is discarded, but no pull would repair these.
            self.replica.write(self._local_tensors.read())

    def _is_finite(self, pieces: Sequence[Flat]) -> bool:
        return self._is_delta_finite if pieces[0] is self._delta else super()._is_finite(pieces)

    def _trained_places(self) -> dict[str, slice]:
        untrained = {*self._frozen, *self.variables.statistics, *self._protected_names()}
        return {name: place for name, place in self._constants.moving.items() if name not in untrained}

    def _take_corrected_step(self, local: Flat) -> None:
        """Until its reply arrives, a worker continues from what its push does to the servers' parameters."""
        if self._looks_ahead:
            for place in self._trained_places().values():
                np.subtract(self.base[place], self._delta[place], out=local[place])
            self._load(local)

    def _prepare(self) -> None:
        super()._prepare()
        if self._inherited:
            self._load_inherited()
        else:
            self._local_tensors.save()
        if not (self.has_loaded_weights or self._has_no_more_steps):
            self._validate()

    def _after_pull(self) -> None:
        if self._has_no_more_steps and self.launcher.mode == "fedavg" and not self.client.is_ending():
            # The pull after the last of `--rounds` has no parameters.
            self._load_exact(with_values=True, with_state=False)
        self._stop_if_asked()
        if not self.is_over and self._background_push is None:
            self._validate()

    def _validate(self, is_final: bool = False) -> None:
        if is_final:
            self._local_tensors.save()
        elif self.replica.local and (round := self.client.model_round()) is not None:
            # Any round of a study may turn out to be the best. The site's launcher removes the others.
            self._local_tensors.save_round(round, retains_earlier=self.launcher.is_site)
        if self.validate is None:
            return
        examples, metrics = run_validation(self.validate)
        if examples >= self.launcher.rows_min:
            self.client.report_validation(examples, metrics, is_final)
        elif examples:
            warn(
                "too-few-rows",
                "this site sends no validation metrics, because they cover fewer examples than "
                f"`--min-rows {self.launcher.rows_min}`",
                hint="validate on more examples, or lower the flag",
            )

    def _merge_background_reply(self, local: Flat, has_stepped: bool = True) -> bool:
        """Mixes the reply to a background push with the local progress. Returns whether there was one."""
        if not self._wait_for_background_push():
            return False
        self.base = self.values
        self._notice_pulled_constants()
        if self.launcher.mode in ("async", "ssp") or not has_stepped:
            # Adding the local change to the reply could make a variance negative.
            places = self._constants.moving
            means = {n: (local[places[n]] + self.values[places[n]]) / 2 for n in self._mixed if n in places}
            for span in self._constants.spans:
                local[span] -= self._sent[span]
                local[span] += self.values[span]
            for name, mean in means.items():
                local[places[name]] = mean
        else:
            note("with `--in-flight 2`, a worker averages each reply with the steps that it took meanwhile")
            for span in self._constants.spans:
                local[span] *= _LOCAL_WEIGHT
                local[span] += (1 - _LOCAL_WEIGHT) * self.values[span]
        self._load(local)
        self._settle()
        return True

    def _compute_delta(self, arrays: Named) -> None:
        """Computes the next push from the replica's moving variables."""
        local, trained = {name: flatten(array) for name, array in arrays.items()}, self._trained_places()
        others = {name: place for name, place in self._constants.moving.items() if name not in trained}
        for name, place in self._constants.moving.items():
            if local[name].size != place.stop - place.start:
                raise refused(
                    f"the shape of {name} has changed", hint="resize tensors before training begins"
                )
        known = [momentum for momentum in self.momenta.values() if momentum is not None]
        norm = self._look_ahead.subtract_and_correct(
            self._delta,
            self.base,
            [local[name] for name in trained],
            [place.start for place in trained.values()],
            max(0, self.progress.steps - self._local_steps),
            max(known) if known and len(known) == len(self.momenta) else None,
        )
        self._compute_untrained_delta(local, others)
        self._is_delta_finite = math.isfinite(norm) and all(
            is_finite(self._delta[p]) for p in others.values()
        )
        if self._spikes is not None:
            self._spikes.on_update(norm)

    def _compute_untrained_delta(self, local: dict[str, Flat], places: dict[str, slice]) -> None:
        protected = self._protected_names()
        for name, place in places.items():
            if name in protected:
                self._delta[place] = 0
            elif name in self._mixed:
                self._delta[place] = as_pushed(local[name], self.base[place])
            else:
                np.subtract(self.base[place], local[name], out=self._delta[place])
        if self.launcher.mode in ("sync", "fedavg", "fedasync"):
            return
        # A refreshed target network has made the whole way to the same values on each worker. Adding up these
        # stale changes would overshoot, so they are measured from the servers' current values.
        if replaced := [name for name in self._frozen & places.keys() if self._delta[places[name]].any()]:
            current = self._constants.buffer()
            self.client.fetch_changes(current, False)
            for place in (places[name] for name in replaced):
                self._delta[place] += current[place] - self.base[place]

    def finish(self) -> None:
        # Weights that a script loads only once, after its last batches, are its result.
        is_result = self.has_loaded_weights and not (self._loads_in_rounds or self.launcher.is_private)
        self._close_body()
        if not self._follows_batches:
            self._edits.on_finish()
            self._notice_replaced_weights()
        elif not (is_result or self.is_over or self.is_finished):
            self.end_epoch()
        super().finish()

    def _finish(self) -> None:
        super()._finish()
        self._validate(is_final=True)
        if self.replica.local:
            self._local_tensors.remove_rounds()
            _model_file.save(
                self.launcher.directory / f"worker-{self.launcher.rank}.safetensors", self.replica
            )

    def _notice_replaced_weights(self) -> None:
        """Weights that are copied in, such as a moving average, must not reach the outer optimizer."""
        is_pending = self._local_steps and not (self.has_loaded_weights or self.is_over or self.is_finished)
        if is_pending and self.replica.differs_from_sample():
            self.weights_loaded()
            warn(
                "overwritten-updates",
                "the script has replaced its parameters after its last step, so those of rank 0 count, "
                "without the other workers' last steps",
                hint="make the number of steps a multiple of `--sync-every`",
            )

    def _final_edits(self) -> dict[str, Flat]:
        if self._local_steps:
            return {}
        unedited = self._sent if self._wait_for_background_push() else self.base
        self._notice_edits()
        # No push follows, so its buffer is free. One variable at a time needs no mask of the whole model.
        local, edits = self._constants.pack(self._delta), {}
        ignored = {*self._protected_names(), *self.variables.statistics}
        for name, place in self._constants.moving.items():
            np.copyto(local[place], np.nan, where=name in ignored or local[place] == unedited[place])
            if not np.isnan(local[place]).all():
                edits[name] = local[place]
        return edits

    def _push_remainder(self) -> None:
        # Weights that the script has loaded since then supersede its last local steps.
        if self._local_steps and not (self.has_loaded_weights or self.is_over):
            self._synchronize(is_last=True)
        self._wait_for_background_push()
