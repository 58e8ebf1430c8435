"""Computes the change that a worker's steps have made, pushes it, and continues from the reply."""

import abc
import math
import time
from collections.abc import Collection, Sequence

import numpy as np

from .._errors import note, refused, warn
from .._runtime._connection import Connection
from .._runtime._federation import run_validation
from .._state import _model_file
from .._state._layout import Flat, flatten
from .._state._local_tensors import SITE_DIRECTORY, LocalTensors
from .._state._measures import is_finite
from .._state._replica import Loss, Named, Replica
from .._state._statistics import as_pushed
from .pushing import Pushing
from .spikes import SpikeCheck

# Outside async and ssp, a worker continues after a background push from a weighted mean of its parameters and
# the servers' reply. This is the weight of the local parameters.
_LOCAL_WEIGHT = np.float32(0.5)
# A recovery loses what the workers have announced, so a wait for their first pulls must end.
_START_SECONDS = 30
_UNFREEZE_HINT = "unfreeze it before training begins, or use `--mode sync`"


class Deltas(Pushing):
    """The part of `Updates` that exchanges an update, whenever one is due."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        launcher = connection.launcher
        self._takes_local_steps = launcher.takes_local_steps or launcher.is_federated
        # Local progress since the last push.
        self._local_steps, self._local_examples, self._last_sync = 0, 0, time.monotonic()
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
        # The steps as of the latest push.
        self._pushed_steps = 0
        # The variables whose edits the latest wait has added to the run's model.
        self._carried: list[str] = []
        directory = SITE_DIRECTORY if launcher.is_site else f"worker-{launcher.rank}.local"
        self._local_tensors = LocalTensors(replica, launcher.directory / directory)
        # The local tensors that an earlier process of this worker has left.
        self._inherited: Named = {}

    @abc.abstractmethod
    def _is_due(self) -> bool:
        """Whether the steps since the last push complete an update."""

    def weights_loaded(self, names: Collection[str] | None = None) -> None:
        super().weights_loaded(names)
        if names is None or self._trained_places().keys() <= set(names):
            self._look_ahead.forget_step()

    @property
    def _delta(self) -> Flat:
        return self._constants.update

    def start(self) -> None:
        super().start()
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

    def _merge_last_reply(self) -> None:
        if self._background_push is not None and self._has_steps_to_push:
            self._notice_edits()
            self._merge_background_reply(self._constants.pack(self._constants.spare(self._sent)))
        elif self._background_push is not None:
            self._push_epoch()

    def _push_nothing(self) -> None:
        """Lets a round close that has only the steps of other workers."""
        loaded = self.replica.copy(self._constants.moving) if self.has_loaded_weights else {}
        self._rebase(self.variables.names)
        # A push cannot have the weight 0.
        self._local_examples, self._pushed_work = 1, 0
        self._synchronize(is_last=True)
        self._pushed_work = None
        self.replica.write(loaded)

    @property
    def _has_steps_to_push(self) -> bool:
        return self._local_steps > 0 and not self.has_loaded_weights

    def _push_epoch(self) -> None:
        if self._has_steps_to_push:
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
        self._carried = list(edits)
        if edits:
            self.replica.write(
                {name: array + edits[name] for name, array in self.replica.read(edits).items()}
            )

    def _count_step(self, examples: int, loss: Loss | None) -> None:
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
