"""What the strategies have in common in which the servers hold the model, and workers push to it."""

import functools
import math
import sys
import threading
import time
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from .._errors import refused, warn
from .._runtime import _agreement, _exit
from .._runtime._connection import Connection
from .._runtime._federation import discard_update
from .._state import _random, _tree
from .._state._conventions import conventions
from .._state._layout import Flat
from .._state._measures import is_finite
from .._state._progress import Loop
from .._state._replica import Loss, Replica
from .background import BackgroundPush
from .claims import Claims
from .finishing import Finishing
from .store import CoordinatorStore

_WEIGHT_MAX, _EXAMPLES_PER_PUSH_MAX = 1 << 24, (1 << 32) - 1
# Rank 0 may validate for long after an epoch, but it may also be waiting for this worker in some other way.
_LOAD_SECONDS = 600


class Pushing(Finishing):
    """A strategy whose worker pushes to the servers, restarts on its own, and resumes after its last push."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        # The running statistics for which a push holds the values, rather than their change.
        self._mixed = [self.variables.names[index] for index in self.client.mixed_variables()]
        # The examples that the next push reports, if they are not also its weight.
        self._pushed_work: int | None = None
        self._background_push: BackgroundPush | None = None
        # The last epoch at whose end this worker has waited, and its steps then.
        self._awaited_epoch = self._awaited_steps = self._steps_at_batches = 0
        # The steps at the latest such wait, and whether no worker was missing.
        self._steps_at_wait: int | None = None
        self.have_all_ended = False
        self._epoch_store = CoordinatorStore(connection, waits=True)
        self._stepping_thread = threading.get_ident()
        if self.launcher.syncs_in_background:
            self.client.compute_ahead()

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
        self._record_initial_exact()
        self._record_step(self.client.pull(self.values))
        self.load_pulled()
        self.connection.is_skipping = False
        if self.launcher.balances:
            self.claims = Claims(self.connection, training)
        if training == self.connection.resumed_training:
            self._resume()
        _random.diverge(self.launcher.rank)
        self._joined_checksums = self._model_checksums()

    def _prepare(self) -> None:
        # Any edit before the first step counts as loading, because every worker makes the same one.
        if edited := set(self.replica.changed(self._joined_checksums)):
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
        if self.launcher.balances and not self.progress.has_shared_epoch:
            raise refused(
                "`--balance` cannot move this script's examples between workers",
                hint="remove the flag; it requires the script's own loop over a PyTorch DataLoader, the "
                "whole map-style dataset on every worker, and one process per worker",
            )
        self._stepping_thread = threading.get_ident()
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
        has_loaded = self.has_loaded_weights
        self._assign_loaded_weights()
        if self._are_others_waiting and not self.launcher.is_lockstep:
            self._await_first_worker(has_loaded)

    @property
    def _are_others_waiting(self) -> bool:
        return self.launcher.is_lockstep or self.is_at_epoch_end and self.have_all_ended

    def _await_first_worker(self, has_loaded: bool) -> None:
        """After an epoch, a worker with new weights pushes only once those of rank 0 are on the servers."""
        if self.launcher.rank == 0 and self.launcher.size > 1:
            self._store.announce(self._loads_key, b"%d" % self._awaited_epoch)
        elif self.launcher.rank > 0 and has_loaded:
            self._store.wait_for_first(self._loads_key, self._awaited_epoch, _LOAD_SECONDS)

    @property
    def _loads_key(self) -> str:
        return f"loads of training {self.progress.training}"

    def _finish(self) -> None:
        if self.launcher.rank == 0 and self._awaited_epoch and not self.is_over:
            # Another worker may have further epochs.
            self._store.announce(self._loads_key, b"%d" % sys.maxsize)
        super()._finish()

    def after_step(self, examples: int, loss: Loss | None = None) -> None:
        super().after_step(examples, loss)
        if self.progress.is_at_last_step:
            self.await_epoch(is_last=True)

    def end_iteration(self, loop: Loop) -> None:
        super().end_iteration(loop)
        if loop.iteration == loop.count and not self.replica.is_copy:
            self.await_epoch(is_last=True)

    def end_batches(self) -> None:
        super().end_batches()
        self._await_batches()

    def _await_batches(self) -> None:
        # A thread that prefetches batches must not change the model, and a copy changes only within a step.
        if threading.get_ident() == self._stepping_thread and not self.replica.is_copy:
            self.after_batches()

    def after_batches(self) -> None:
        """Like `await_epoch`, while the script's loops can tell whether this epoch is its last."""
        # A loop that has not trained, such as a validation, says nothing about the end of the training.
        if self.progress.steps != self._steps_at_batches:
            self._steps_at_batches, loop = self.progress.steps, self.progress.loop
            self.await_epoch(loop is not None and not loop.counts_steps and loop.is_in_last_iteration)

    @property
    def _has_own_model(self) -> bool:
        """Whether the replica can lack steps of other workers that `await_epoch` may wait for."""
        link = self.launcher
        is_free = link.mode in ("async", "ssp") or link.takes_local_steps
        return is_free and not (link.is_private or self.ends_rounds_late)

    @property
    def _may_end_anywhere(self) -> bool:
        """Whether any epoch may be the last one, because nothing states where the training ends."""
        is_stated = self.progress.loop is not None or self.has_trainer
        return not (is_stated or conventions.counts_rounds_by_steps_alone)

    def await_epoch(self, is_last: bool = False) -> None:
        link, progress = self.launcher, self.progress
        if not progress.steps or progress.target is not None or self.is_over:
            return
        may_be_last = is_last or self._may_end_anywhere
        if self._has_own_model and (may_be_last or not link.takes_local_steps):
            if progress.steps != self._awaited_steps:
                self._awaited_epoch = max(self._awaited_epoch + 1, progress.trained_epochs)
                self._awaited_steps = progress.steps
                self._meet_others(is_last)
            if may_be_last:
                self._make_exact()

    def _meet_others(self, is_last: bool) -> None:
        """Pushes the epoch's steps, and waits for those of the other workers."""
        self._push_epoch()
        # In the other modes, workers take turns, and are in different epochs until the end.
        can_wait = is_last or self.launcher.mode in ("async", "ssp") or self.launcher.is_lockstep
        if can_wait and not (self.is_over or self._has_no_more_steps):
            self._wait_for_epoch()

    def _make_exact(self) -> None:
        link = self.launcher
        if link.is_compressed and link.rank == 0 and not (self.has_loaded_weights or self.is_over):
            self._undo_rounding()

    @property
    def is_at_epoch_end(self) -> bool:
        """Whether this worker has waited for the others since its last step."""
        return self._steps_at_wait == self.progress.steps and not self.is_finished

    def _wait_for_epoch(self) -> None:
        link, epoch, key = self.launcher, self._awaited_epoch, f"epochs of training {self.progress.training}"
        self.client.post(key, b"%d" % epoch)
        began = time.monotonic()
        self.client.await_epoch(epoch, has_pulled=False)
        waited, self._steps_at_wait = time.monotonic() - began, self.progress.steps
        # In other modes, the push has returned the run's model, and the wait serves the means that follow.
        if link.mode in ("async", "ssp"):
            if not self.has_loaded_weights:
                self._pull_again()
                may_balance = link.mode == "async" and not (link.balances or link.syncs_in_background)
                self.client.report_wait(waited, may_balance and self.progress.has_shared_epoch)
            self.client.await_epoch(epoch, has_pulled=True)
        ended = self.client.post(key, b"%d" % epoch)
        self.have_all_ended = all(int(other or 0) >= epoch for other in ended if other is not None)

    def _undo_rounding(self) -> None:
        """Replaces the parameters of a compressed pull with the exact ones, which a script may save."""

    def _push_epoch(self) -> None:
        """Completes the pushes of all steps so far, so that training can continue from the reply."""
        self._push_remainder()

    def _pull_again(self) -> None:
        self.client.forget_pull()
        self._record_step(self.client.pull(self.values))
        self._return_to_pulled()
        self._stop_if_asked()

    def _counted(self, examples: int) -> int:
        """Within an epoch, a step without examples repeats a batch. Elsewhere, its batch is unknown."""
        return examples if self.progress.is_in_epoch else max(examples, 1)

    def _is_finite(self, pieces: Sequence[Flat]) -> bool:
        return all(is_finite(piece) for piece in pieces)

    def _push(
        self,
        pieces: Sequence[Flat],
        examples: int,
        loss: Loss | None,
        lr: float | None = None,
        in_background: bool = False,
    ) -> None:
        """Pushes, and pulls the result into `values`."""
        if not self._is_finite(pieces):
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
            self._log_deferred(deferred)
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

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        if self.connection.is_skipping or self.connection.has_left:
            return value
        if self.is_at_epoch_end:
            now = self.progress.training, self._awaited_epoch
            return self._epoch_store.mean(value, weight, f"epoch: {key}", now, self.have_all_ended)
        # The workers agree on the pushes that they have begun, but not on the replies that they have got.
        step = self.step + (self._background_push is not None)
        # After the training, all workers are at the same point.
        return self._store.mean(
            value, weight, key, (self.progress.training, (1 << 62) if self.is_finished else step)
        )
