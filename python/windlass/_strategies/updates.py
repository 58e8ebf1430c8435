"""The strategy "updates": each worker runs the script's optimizers, and pushes the change that they make."""

import time
from collections.abc import Collection

from .._errors import if_script_joins, note, refused, warn
from .._runtime import _agreement, _names
from .._runtime._connection import Connection
from .._state._conventions import conventions
from .._state._progress import Loop, Position
from .._state._replica import Loss, Replica
from . import round_errors
from .deltas import Deltas
from .edits import EditWatch
from .epoch_rounds import EpochRounds
from .round_edits import RoundEdits


class Updates(Deltas):
    """The strategy that pushes an update after each step, `--sync-every` interval or federated round."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        launcher = connection.launcher
        # The value of `_local_steps` at the end of each of this round's epochs.
        self._epoch_ends: set[int] = set()
        self._edits, self._watch = RoundEdits(launcher, replica), EditWatch(replica)
        self._epoch_rounds: EpochRounds | None = None
        # The steps as of the latest end of an epoch's batches, and of the latest epoch with a common round.
        self._steps_at_last_batches = self._awaited_before = 0
        # Whether the script has edited its parameters after an epoch.
        self._edits_epochs = False
        # If rounds end late, the steps since the script last reached a point at which one can end.
        self._body_steps = 0

    @property
    def ends_rounds_late(self) -> bool:
        link = self.launcher
        # Outside a study, a trainer does not report the ends of its epochs.
        is_client = link.is_site or (link.is_private or self.validate is not None) and not self.has_trainer
        return is_client and link.is_federated

    @property
    def _place(self) -> str:
        """Names the current point of the training alike on all workers that have the same global model."""
        moment = self.step if self.launcher.mode == "fedavg" else self.progress.steps
        return f"{self.progress.training}:{moment}"

    def start(self) -> None:
        link = self.launcher
        has_common_rounds = link.is_lockstep or link.mode == "sync" and link.every_seconds is not None
        if has_common_rounds and link.takes_local_steps and not link.is_private:
            self._epoch_rounds = EpochRounds(self.client, self.progress.training)
        super().start()
        if self._epoch_rounds is not None:
            self._epoch_rounds.begin()

    def weights_loaded(self, names: Collection[str] | None = None) -> None:
        super().weights_loaded(names)
        if not (self._is_catching_up or self._is_in_late_round):
            places = self.variables.places
            self._edits.on_load(places if names is None else places.keys() & names, self._place)

    @property
    def _is_in_late_round(self) -> bool:
        """Whether weights that the script loads are the result of its round, rather than those of the run."""
        return self.ends_rounds_late and self._local_steps > 0

    def before_step(self) -> None:
        if self.ends_rounds_late and not self.is_over:
            if self.progress.loop is None and not self.has_trainer:
                raise round_errors.plain_loop(self.launcher)
            if self.launcher.syncs_in_background:
                raise round_errors.in_flight(self.launcher)
            self.has_loaded_weights &= not self._is_in_late_round
            self._watch.clear()
        edited = self._watch.take_edited()
        self._edits.check(edited)
        if edited and not self.has_loaded_weights:
            self._count_once(edited)
        super().before_step()

    def _count_once(self, edited: list[str]) -> None:
        """Treats an edit after an epoch like loaded weights, since each worker's update would repeat it."""
        if self.launcher.is_private:
            raise refused(
                "the script changed its parameters after their update had been sent without the change",
                hint="run it at the sites of a study, which send an update at the end of an epoch's body",
            )
        is_as_stored = conventions.counts_rounds_by_steps_alone and self._local_steps
        # A mix of whole models counts an edit once as it is.
        if not (is_as_stored or self.launcher.mode == "fedasync" or self.launcher.has_client_privacy):
            self._edits_epochs = True
            super().weights_loaded(edited)
            if self._local_steps and self.launcher.size > 1 and self.launcher.is_lockstep:
                warn(
                    "overwritten-updates",
                    "the script edited its parameters in the middle of a round, so those of rank 0 count, "
                    "without the other workers' steps of that round",
                    hint="make the steps before the edit a multiple of `--sync-every`",
                )

    def _after_step(self, examples: int, loss: Loss | None) -> None:
        self._count_step(examples, loss)
        self._body_steps += 1
        self._watch.clear()
        self._check_epoch_length()
        is_due = not self.ends_rounds_late and self._is_due()
        if is_due or self._background_push is not None and self._background_push.is_done():
            self._synchronize()
            if self.launcher.has_epoch_rounds:
                self._after_round()
        if self._local_steps:
            self.replica.take_sample()
            if not self.launcher.is_private:
                self.client.set_local_examples(self._local_work())

    def _local_work(self) -> int:
        """Returns the examples that the next push would report."""
        return self._local_examples

    def _check_epoch_length(self) -> None:
        is_told = self.ends_rounds_late or not self.replica.is_copy
        sees_epochs = self.progress.is_tracked or self.has_trainer if is_told else self.progress.is_in_epoch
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
        if self.ends_rounds_late:
            self._note_epoch_end()
        else:
            self.end_epoch()

    def end_batches(self) -> None:
        earlier, self._steps_at_last_batches = self._steps_at_last_batches, self.progress.steps
        if self.ends_rounds_late:
            self._note_epoch_end()
            if self.progress.steps != earlier and self._may_span_iterations:
                self._watch.mark()
        elif self.launcher.has_epoch_rounds:
            self.end_epoch()
        elif self._pushed_steps > earlier and not self._local_steps:
            self._edits.on_update_sent(self._place)
        self._await_batches()

    def await_epoch(self, is_last: bool = False) -> None:
        super().await_epoch(is_last)
        if (
            self._edits_epochs
            and self._has_own_model
            and self.launcher.takes_local_steps
            and not self.is_over
        ):
            # The next edit would otherwise replace the local steps of the other workers.
            self._push_epoch()
        # The only worker's edit is a part of its update, unless an outer optimizer would amplify it.
        is_shared = self.launcher.size > 1 or self._takes_local_steps
        is_training = self.progress.steps and self.progress.target is None and not self.is_over
        # The end of a loop follows the body of its last epoch, whose edits must not be forgotten.
        is_repeated = is_last and self._watch.is_marked
        if self._has_own_model and is_shared and is_training and not (self.is_in_step or is_repeated):
            self._watch.mark()

    def _meet_others(self, is_last: bool) -> None:
        if self._epoch_rounds is None:
            return super()._meet_others(is_last)
        if not is_last and self._pushed_steps <= self._awaited_before and self._local_steps:
            note(
                "each epoch ends a round, which is therefore shorter than `--sync-every`; for longer rounds, "
                "loop over windlass.epochs() or windlass.steps()"
            )
        self._merge_last_reply()
        self._epoch_rounds.end(self._awaited_epoch, self.step + self._has_steps_to_push)
        self._push_epoch()

        def step() -> int | None:
            return None if self.is_over or self._has_no_more_steps or self.client.is_stopping() else self.step

        self.have_all_ended = self._epoch_rounds.wait(step, self._push_nothing)
        self._steps_at_wait = self._awaited_before = self.progress.steps

    def break_loop(self) -> None:
        # Early stopping follows an epoch. The script may also be failing, so it waits for one round at most.
        follows_epoch = self._steps_at_batches == self.progress.steps and not self.is_in_step
        is_behind = self._has_own_model and self.launcher.takes_local_steps and not self.replica.is_copy
        if is_behind and follows_epoch and not self.is_over:
            self._notice_replaced_weights()
            self._push_epoch()
            self._make_exact()

    def end_epoch(self) -> None:
        # Outside a step, the script would not see the pulled parameters, and would continue from its own.
        if not self.replica.is_copy:
            self.count_epoch()

    def end_iteration(self, loop: Loop) -> None:
        if self.ends_rounds_late and self._body_steps and not self.is_over:
            if self.replica.is_copy:
                raise round_errors.missing_end(self.launcher)
            self._end_body(self._has_edited(), is_last=loop.iteration == loop.count)
        elif not (loop.counts_steps or self.replica.is_copy or self.progress.steps == self._steps_at_batches):
            self._end_epoch_without_loader(is_last=loop.iteration == loop.count)
        super().end_iteration(loop)

    def _end_epoch_without_loader(self, is_last: bool) -> None:
        """The workers meet only after the body, so its edits are those that the pull has carried over."""
        self._carried = []
        self.await_epoch(is_last)
        # Such an optimizer moves the parameters back before its next step.
        if self._carried and not (is_last or self.replica.has_weight_copies()):
            self._count_once(self._carried)

    def end_round(self, has_edited: bool) -> None:
        """Called when a script that has its own arrays has passed those that an iteration ends with."""
        loop = self.progress.loop
        if self.is_over:
            return
        if self.ends_rounds_late:
            return self._end_body(has_edited, is_last=loop is not None and loop.is_in_last_iteration)
        if has_edited and self.launcher.has_epoch_rounds and self.progress.steps and not self._local_steps:
            raise refused(
                "end_round() got edited arrays, but the update of this round has already been sent",
                hint=_agreement.late_edit_hint(),
            )
        if loop is None or not loop.counts_steps:
            self.count_epoch()
            self._carried = []
            self.after_batches()
            if has_edited and self._carried and not (loop is not None and loop.is_in_last_iteration):
                self._count_once(self._carried)

    @property
    def _may_span_iterations(self) -> bool:
        return self.launcher.takes_local_steps or self.launcher.local_epochs > 1 or self._counts_steps()

    def _has_edited(self) -> bool:
        """Whether the script has changed its parameters since its batches, or else since its last step."""
        # Such an optimizer moves the parameters for each validation, and back.
        if not self._may_span_iterations or self.replica.has_weight_copies():
            return False
        if self._steps_at_last_batches == self.progress.steps:
            return bool(self._watch.take_edited(with_rounding=True))
        return self.replica.differs_from_sample()

    def _end_body(self, has_edited: bool, is_last: bool = False) -> None:
        """Sends the update of a script that says where its rounds end, if the run asks for one by now."""
        steps, self._body_steps = self._body_steps, 0
        if not self._local_steps:
            return
        if not self._counts_steps():
            self._note_epoch_end()
        # A script that has its own arrays shows the epochs within an iteration only by their examples.
        by_examples = self._local_examples // self.epoch_examples if self.epoch_examples else 0
        has_epochs = max(len(self._epoch_ends), by_examples) >= self.launcher.local_epochs
        is_due = is_last or (has_epochs if self.launcher.has_epoch_rounds else self._is_due())
        if has_edited and (self._local_steps > steps or not is_due):
            raise round_errors.edit_within_round(self.launcher)
        # A limit that has not changed the parameters yet cannot be noticed, so only the script can tell.
        if self.launcher.is_private and not (is_due or _names.accepts_long_rounds):
            raise round_errors.long_round(self.launcher)
        self.has_loaded_weights = False
        if is_due:
            self._synchronize(is_last=True)
        else:
            self.replica.take_sample()

    def _note_epoch_end(self) -> None:
        if self._local_steps:
            self._local_examples += self.take_unreported()
            self._epoch_ends.add(self._local_steps)

    def count_epoch(self) -> None:
        """Pushes the local steps, if this epoch completes a round. An epoch without steps does not count."""
        if self.ends_rounds_late:
            if self._body_steps and not self.replica.is_copy:
                self._end_body(self._has_edited())
        elif self.launcher.has_epoch_rounds and self._local_steps:
            self._note_epoch_end()
            if len(self._epoch_ends) >= self.launcher.local_epochs:
                self._assign_loaded_weights()
                self._synchronize()
                self._after_round()

    def _after_round(self) -> None:
        self._edits.on_update_sent(self._place)
        self._watch.mark()

    def _synchronize(self, is_last: bool = False) -> None:
        super()._synchronize(is_last)
        if not self._local_steps:
            self._epoch_ends.clear()

    def _before_push(self) -> None:
        super()._before_push()
        if self._epoch_rounds is not None and self._has_own_model:
            self._epoch_rounds.before_push(self.step + 1)

    def _next_position(self) -> Position | None:
        position = super()._next_position()
        return self.progress.next_epoch_position() if position is None and self._epoch_ends else position

    def _would_repeat_steps(self) -> bool:
        # The restarted script finds out whether it was lost between the end of a round and the next epoch.
        return super()._would_repeat_steps() and not self.launcher.has_epoch_rounds

    def finish(self) -> None:
        if self.is_finished:
            return
        if not self.ends_rounds_late:
            # Such an optimizer moves the parameters of each worker in another way to evaluate them.
            self._edits.on_finish([] if self.replica.has_weight_copies() else self._watch.take_edited())
            self._notice_replaced_weights()
        super().finish()

    def _push_remainder(self) -> None:
        # Weights that the script has loaded since then supersede its last local steps.
        if self._has_steps_to_push and not self.is_over:
            if self.ends_rounds_late and (self._body_steps or self.replica.differs_from_sample()):
                warn(
                    "unfinished-round",
                    f"the script did not reach the end of its loop's body with its last {self._local_steps} "
                    "steps, or changed its parameters afterward, so their update is not sent",
                    hint="to stop early without losing steps, put the `break` first in the body",
                )
            else:
                self._synchronize(is_last=True)
        self._wait_for_background_push()
        if self._epoch_rounds is not None and self._has_own_model and not self.is_over:
            self._epoch_rounds.finish()
