"""What the strategies have in common in which the servers hold the model, and workers push to it."""

import threading
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from .._errors import refused, warn
from .._runtime import _agreement
from .._runtime._connection import Connection
from .._state import _model_file, _random, _tree
from .._state._conventions import conventions
from .._state._layout import Flat
from .._state._progress import Loop, Place, Position
from .._state._replica import Loss, Replica
from . import resuming
from .base import Strategy
from .buffers import Buffers
from .claims import Claims
from .epoch_ends import EpochEnds
from .pusher import Pusher
from .store import CoordinatorStore


class Pushing(Strategy):
    """A strategy whose worker pushes to the servers, restarts on its own, and resumes after its last push.

    It decides when its parts act. They hold the state.
    """

    load_restart_point = staticmethod(resuming.load)

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        self.store = CoordinatorStore(connection)
        self.buffers = Buffers(connection, replica)
        self.pusher = Pusher(connection, self.buffers)
        self.resumer = resuming.Resumer(self, self._catch_up)
        self.epoch_ends = EpochEnds(connection, self.progress, self.store)
        self._steps_at_batches = 0
        self._stepping_thread = threading.get_ident()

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
            self.store.announce(key, b"ready")
        if training > self.connection.resumed_training:
            if self.launcher.rank == 0:
                # A slower worker may not have fetched the previous result yet.
                self.store.wait_for_all(key)
                self._assign(_tree.serialize({"tensors": self.variables.remainder(self.replica)}))
            self.client.begin_training(training)
        self.buffers.begin()
        self.resumer.record_initial_tensors()
        self.pusher.pull()
        self._load_pulled()
        self.connection.is_skipping = False
        if self.launcher.balances:
            self.claims = Claims(self.connection, training)
        # After a study's last round, the server names no step. Resuming at 0 would erase the saved positions.
        is_complete = self.launcher.is_site and self.pusher.has_no_more_steps
        if training == self.connection.resumed_training and not is_complete:
            self.resumer.resume(self.pusher.step)
        _random.diverge(self.launcher.rank)
        self._joined_checksums = self._model_checksums()

    def _prepare(self) -> None:
        # Any edit before the first step counts as loading, because every worker makes the same one.
        if edited := set(self.replica.changed(self._joined_checksums)):
            self.weights_loaded(edited if edited.issubset(self.variables.statistics) else None)
        if self.resumer.is_catching_up:
            self._undo_loading()
        # A pull carries these only if the servers store them, and does so exactly.
        frozen = self.buffers.frozen
        unshared = frozen if self.launcher.is_compressed else frozen - self.variables.places.keys()
        if unshared and self.launcher.size > 1:
            digest = _tree.digest(self.replica.checksums(sorted(unshared)).values())
            _agreement.record("frozen", f"training {self.progress.training}", digest)

    def before_step(self) -> None:
        super().before_step()
        self.buffers.check_dtypes()
        if self.launcher.balances and not self.progress.has_shared_epoch:
            raise refused(
                "`--balance` cannot move this script's examples between workers",
                hint="remove the flag; it requires the script's own loop over a PyTorch DataLoader, the "
                "whole map-style dataset on every worker, and one process per worker",
            )
        self._stepping_thread = threading.get_ident()
        if self.resumer.is_catching_up and self.has_loaded_weights:
            self._catch_up()
        self.resumer.is_catching_up = False
        if self.pusher.has_no_more_steps and self._stopped_at is None and self.client.is_idle():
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
            self.epoch_ends.await_first_worker(has_loaded)

    def after_step(self, examples: int, loss: Loss | None = None) -> None:
        super().after_step(examples, loss)
        if self.progress.is_at_last_step:
            self.await_epoch(is_last=True)

    def safe_point(self, place: Place) -> None:
        self.resumer.safe_point(place)

    def refresh_saved_state(self) -> None:
        self.resumer.refresh_snapshot()

    # Pushes and pulls

    def _counted(self, examples: int) -> int:
        """Within an epoch, a step without examples repeats a batch. Elsewhere, its batch is unknown."""
        return examples if self.progress.is_in_epoch else max(examples, 1)

    def _before_push(self) -> None:
        self.resumer.before_push(self.pusher.step, self._next_position(), self._would_repeat_steps())

    def _next_position(self) -> Position | None:
        return self.progress.next_position()

    def _would_repeat_steps(self) -> bool:
        """Without a loader, a script can resume only where an iteration of `windlass.epochs` begins."""
        return self.progress.is_in_bare_epoch

    def _push_in_background(
        self, pieces: Sequence[Flat], examples: int, loss: Loss | None, lr: float | None = None
    ) -> None:
        self.has_overlapped, self._deferred_metrics = True, {}
        self.pusher.push(pieces, examples, loss, lr, in_background=True)

    def _wait_for_background_push(self) -> bool:
        """Returns whether there was such a push."""
        if self.pusher.background is None:
            return False
        deferred, self._deferred_metrics = self._deferred_metrics, None
        self.pusher.wait()
        self._log_deferred(deferred)
        return True

    def _push_remainder(self) -> None:
        """Pushes the steps that the servers do not have yet."""

    def _load_pulled(self) -> None:
        self.buffers.load_pulled()

    def _return_to_pulled(self) -> None:
        """Like `_load_pulled`, if the script may have edited constants since they were last checked."""
        self.buffers.release_edited()
        self._load_pulled()

    def _pull_again(self) -> None:
        self.client.forget_pull()
        self.pusher.pull()
        self._return_to_pulled()
        self._stop_if_asked()

    def _stop_if_asked(self) -> None:
        if self.pusher.must_stop():
            self._stop()

    # Loaded weights

    def _catch_up(self) -> None:
        """Undoes what a restarted script has loaded again, such as its pretrained weights."""
        self.resumer.is_catching_up = False
        self._undo_loading()

    def _undo_loading(self) -> None:
        self.has_loaded_weights = False
        self.replica.tables.discard_loaded()
        self._return_to_pulled()

    @property
    def _are_others_waiting(self) -> bool:
        """Whether no push of a worker that loads the same weights can take effect before those of rank 0."""
        return self.launcher.is_lockstep or self.is_at_epoch_end and self.epoch_ends.have_all_ended

    def _assign_loaded_weights(self) -> None:
        """The weights of rank 0 override all updates."""
        if self.has_loaded_weights and not self.is_over and self.progress.target is None:
            self.has_loaded_weights = False
            link = self.launcher
            if self.progress.steps and link.rank == 0 and link.size > 1 and not self._are_others_waiting:
                warn(
                    "overwritten-updates",
                    "the weights that worker 0 has loaded or edited overwrite whatever faster workers have "
                    "pushed since they changed theirs",
                    hint="to avoid that, change them where the workers wait for each other, such as after "
                    "the training",
                )
            self._adopt_loaded_weights()
            self.replica.tables.discard_loaded()

    def _adopt_loaded_weights(self) -> None:
        self._wait_for_background_push()
        self.buffers.rebase(self.variables.names)
        if self.launcher.rank != 0:
            return
        if (names := self._loaded_names) and names.issubset(self.variables.statistics):
            # Without a loader, the first forward pass looks like this. Faster workers keep their steps.
            self.check_finite()
            self._publish(self.variables.some_pieces(self.replica.read(names)))
        else:
            self._assign()

    def _assign(self, state: _tree.Serialized | None = None) -> None:
        self.check_finite()
        if state is None:
            self._publish(self.variables.pieces(self.replica))
        else:
            self.client.publish(self.variables.pieces(self.replica), state.pieces)

    def _publish(self, values: Sequence[Flat]) -> None:
        """Replaces the servers' variables, and any embedding tables that the script has loaded."""
        (self.replica.tables or self.client).publish(values)

    # The ends of epochs

    @property
    def is_at_epoch_end(self) -> bool:
        """Whether this worker has waited for the others since its last step."""
        return self.epoch_ends.has_waited and not self.is_finished

    @property
    def _follows_batches(self) -> bool:
        """Whether the script has taken no step since the end of an epoch's batches."""
        return self.progress.steps == self._steps_at_batches

    @property
    def _has_own_model(self) -> bool:
        """Whether the replica can lack steps of other workers that `await_epoch` may wait for."""
        link = self.launcher
        is_free = link.mode in ("async", "ssp") or link.takes_local_steps
        return is_free and not (link.is_private or self.ends_rounds_late)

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
        if not self._follows_batches:
            self._steps_at_batches, loop = self.progress.steps, self.progress.loop
            self.await_epoch(loop is not None and not loop.counts_steps and loop.is_in_last_iteration)

    def await_epoch(self, is_last: bool = False) -> None:
        link, progress = self.launcher, self.progress
        if not progress.steps or progress.target is not None or self.is_over:
            return
        # Any epoch may be the last one if nothing states where the training ends.
        is_stated = progress.loop is not None or self.has_trainer or conventions.counts_rounds_by_steps_alone
        may_be_last = is_last or not is_stated
        if self._has_own_model and (may_be_last or not link.takes_local_steps):
            if self.epoch_ends.arrive():
                self._meet_others(is_last)
            if may_be_last:
                self._make_exact()

    def _meet_others(self, is_last: bool) -> None:
        """Pushes the epoch's steps, and waits for those of the other workers."""
        self._push_epoch()
        # In the other modes, workers take turns, and are in different epochs until the end.
        can_wait = is_last or self.launcher.mode in ("async", "ssp") or self.launcher.is_lockstep
        if can_wait and not (self.is_over or self.pusher.has_no_more_steps):
            self.epoch_ends.wait(self._pull_after_wait)

    def _pull_after_wait(self, seconds: float) -> None:
        if not self.has_loaded_weights:
            self._pull_again()
            link = self.launcher
            may_balance = link.mode == "async" and not (link.balances or link.syncs_in_background)
            self.client.report_wait(seconds, may_balance and self.progress.has_shared_epoch)

    def _push_epoch(self) -> None:
        """Completes the pushes of all steps so far, so that training can continue from the reply."""
        self._push_remainder()

    def _make_exact(self) -> None:
        """Replaces the parameters of a compressed pull with the exact ones, which a script may save."""

    # Metrics

    def log(self, metrics: dict[str, float]) -> None:
        # A second value would overwrite the deferred one, so this waits for the push instead.
        if self.pusher.background is not None and (deferred := self._deferred_metrics or {}).keys() & metrics:
            self.client.log(deferred)
            deferred.clear()
        super().log(metrics)

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        if self.connection.is_skipping or self.connection.has_left:
            return value
        if self.is_at_epoch_end:
            return self.epoch_ends.mean(value, weight, key)
        # The workers agree on the pushes that they have begun, but not on the replies that they have got.
        step = self.pusher.step + (self.pusher.background is not None)
        # After the training, all workers are at the same point.
        return self.store.mean(
            value, weight, key, (self.progress.training, (1 << 62) if self.is_finished else step)
        )

    # The end of the training

    def _final_edits(self) -> dict[str, Flat]:
        """Returns `Buffers.final_edits`, if the script's edits count."""
        return {}

    def _is_first_survivor(self, key: str) -> bool:
        """Whether this worker is the first of those that train on without rank 0."""
        rank = self.launcher.rank
        return rank > 0 and not self.is_over and self.store.first_present(key) == rank

    def _finish(self) -> None:
        if not self.is_over:
            self.epoch_ends.finish()
        training, key = self.progress.training, f"result of training {self.progress.training}"
        edits = {} if self.has_loaded_weights or self.is_over else self._final_edits()
        has_result = self.launcher.rank == 0 and (self.has_loaded_weights or bool(edits))
        self._push_remainder()
        if has_result:
            self.store.announce(key, b"loading")
        # Afterward, rank 0 may be gone because it has finished, so this is checked before as well.
        stands_in = self._is_first_survivor(key)
        self.client.finish_training(training)
        stands_in = stands_in and self._is_first_survivor(key)
        # Weights that rank 0 has loaded after its last step are the result, whatever the others have pushed.
        if has_result:
            if edits:
                self.buffers.load_result(edits)
            self._assign()
            self.store.announce(key, b"loaded")
        else:
            self.store.wait_while(key, b"loading")
        self.replica.tables.discard_loaded()
        self.buffers.load_exact(with_values=True, with_state=False)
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
        self.resumer.save_snapshot(self.progress.position(Place.FINISH))
        self.buffers.close()
