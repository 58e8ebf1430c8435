"""The strategy "updates": each worker runs the script's optimizers, and pushes the change that they make."""

from collections.abc import Collection

from .._errors import if_script_joins, note, refused, warn
from .._runtime import _agreement, _names
from .._runtime._connection import Connection
from .._state._conventions import conventions
from .._state._layout import Flat
from .._state._progress import Loop, Position
from .._state._replica import Loss, Replica
from . import round_errors
from .edits import EditWatch
from .epoch_rounds import EpochRounds
from .local_steps import LocalSteps
from .own_model import OwnModel
from .pushing import Pushing
from .round_edits import RoundEdits
from .spikes import SpikeCheck

# A recovery loses what the workers have announced, so a wait for their first pulls must end.
_START_SECONDS = 30
_UNFREEZE_HINT = "unfreeze it before training begins, or use `--mode sync`"


class Updates(Pushing):
    """The strategy that pushes an update after each step, `--sync-every` interval or federated round."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        launcher = connection.launcher
        self._takes_local_steps = launcher.takes_local_steps or launcher.is_federated
        self.local, self.own_model = (
            LocalSteps(launcher, replica.has_running_loss),
            OwnModel(connection, replica),
        )
        self._edits, self._watch = RoundEdits(launcher, replica), EditWatch(replica)
        self._epoch_rounds: EpochRounds | None = None
        # A plain average of the workers' models takes replaced parameters as they are.
        is_plain_average = launcher.mode in ("fedavg", "fedasync") or (
            launcher.mode == "sync" and not launcher.takes_local_steps
        )
        checks_first = replica.is_copy and not self._takes_local_steps
        self._spikes = None if is_plain_average or launcher.size == 1 else SpikeCheck(checks_first)
        # The steps as of the latest push, end of an epoch's batches, and epoch with a common round.
        self._pushed_steps = self._steps_at_last_batches = self._awaited_before = 0
        # In lockstep, the run's step at this process's first pull.
        self._first_step: int | None = None
        # Whether the script has edited its parameters after an epoch.
        self._edits_epochs = False
        # The variables whose edits the latest wait has added to the run's model.
        self._carried: list[str] = []
        # Whether `_make_exact` has run since the last step.
        self._is_exact = False

    @property
    def ends_rounds_late(self) -> bool:
        link = self.launcher
        # Outside a study, a trainer does not report the ends of its epochs.
        is_client = link.is_site or (link.is_private or self.validate is not None) and not self.has_trainer
        return is_client and link.is_federated

    @property
    def _place(self) -> str:
        """Names the current point of the training alike on all workers that have the same global model."""
        moment = self.pusher.step if self.launcher.mode == "fedavg" else self.progress.steps
        return f"{self.progress.training}:{moment}"

    def start(self) -> None:
        link = self.launcher
        has_common_rounds = link.is_lockstep or link.mode == "sync" and link.every_seconds is not None
        if has_common_rounds and link.takes_local_steps and not link.is_private:
            self._epoch_rounds = EpochRounds(self.client, self.progress.training)
        super().start()
        repeats_round = link.mode == "fedavg" and not self.pusher.has_no_more_steps
        self.own_model.inherit(self.pusher.step if repeats_round else None)
        if link.is_lockstep:
            self._first_step = self.pusher.step
            self.store.announce(f"pulled for training {self.progress.training}", b"yes")
        if self._epoch_rounds is not None:
            self._epoch_rounds.begin()

    def _prepare(self) -> None:
        super()._prepare()
        if not self.own_model.load_inherited():
            self.own_model.save()
        if not (self.has_loaded_weights or self.pusher.has_no_more_steps):
            self.own_model.validate(self.validate)

    def _catch_up(self) -> None:
        super()._catch_up()
        self.own_model.load_inherited()

    # Loaded and edited weights

    def weights_loaded(self, names: Collection[str] | None = None) -> None:
        super().weights_loaded(names)
        self.buffers.forget_step(names)
        if not (self.resumer.is_catching_up or self._is_in_late_round):
            places = self.variables.places
            self._edits.on_load(places if names is None else places.keys() & names, self._place)

    @property
    def _is_in_late_round(self) -> bool:
        """Whether weights that the script loads are the result of its round, rather than those of the run."""
        return self.ends_rounds_late and self.local.steps > 0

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
        is_as_stored = conventions.counts_rounds_by_steps_alone and self.local.steps
        # A mix of whole models counts an edit once as it is.
        if not (is_as_stored or self.launcher.mode == "fedasync" or self.launcher.has_client_privacy):
            self._edits_epochs = True
            super().weights_loaded(edited)
            self.buffers.forget_step(edited)
            if self.local.steps and self.launcher.size > 1 and self.launcher.is_lockstep:
                warn(
                    "overwritten-updates",
                    "the script edited its parameters in the middle of a round, so those of rank 0 count, "
                    "without the other workers' steps of that round",
                    hint="make the steps before the edit a multiple of `--sync-every`",
                )

    def _adopt_loaded_weights(self) -> None:
        names, places = self._loaded_names, self.variables.places
        if names is None or names >= places.keys():
            return super()._adopt_loaded_weights()
        # The rest of the model keeps the local steps of every worker.
        loaded = self.replica.copy(names & places.keys())
        if self.pusher.background is not None:
            self.buffers.release_edited()
            self._merge_reply()
        self.replica.write(loaded)
        self.buffers.rebase(loaded)
        if self.launcher.rank == 0:
            self.check_finite()
            if self.pusher.step == self._first_step:
                # A worker that is slow to start would otherwise begin this step with the loaded weights.
                self.store.wait_for_all(f"pulled for training {self.progress.training}", _START_SECONDS)
            self._publish(self.variables.some_pieces(loaded))

    def _notice_replaced_weights(self) -> None:
        """Weights that are copied in, such as a moving average, must not reach the outer optimizer."""
        is_pending = self._has_steps_to_push and not (self.is_over or self.is_finished)
        if is_pending and self.replica.differs_from_sample():
            self.weights_loaded()
            warn(
                "overwritten-updates",
                "the script has replaced its parameters after its last step, so those of rank 0 count, "
                "without the other workers' last steps",
                hint="make the number of steps a multiple of `--sync-every`",
            )

    def _pull_again(self) -> None:
        # What the script has changed since its last step, such as by clamping, belongs to its next update.
        edits = self.buffers.edits()
        super()._pull_again()
        self._carried = list(edits)
        if edits:
            self.replica.write({name: own + edits[name] for name, own in self.replica.read(edits).items()})

    def _make_exact(self) -> None:
        is_rounded = self.launcher.is_compressed and self.launcher.rank == 0 and not self._is_exact
        if is_rounded and not (self.has_loaded_weights or self.is_over or self._final_edits()):
            self.buffers.load_result({})
            self.buffers.rebase(self.variables.names)
            self._is_exact = True

    def _final_edits(self) -> dict[str, Flat]:
        return {} if self.local.steps else self.buffers.final_edits(self._wait_for_background_push())

    # Steps and pushes

    def _after_step(self, examples: int, loss: Loss | None) -> None:
        self.local.add(self._counted(examples), loss)
        self._is_exact = False
        if self._takes_local_steps or self.launcher.syncs_in_background:
            self.client.step_alone()
        self._watch.clear()
        self._check_epoch_length()
        is_due = not self.ends_rounds_late and self._is_due()
        if is_due or self.pusher.background is not None and self.pusher.background.is_done():
            self._synchronize()
            if self.launcher.has_epoch_rounds:
                self._after_round()
        if self.local.steps:
            self.replica.take_sample()
            if not self.launcher.is_private:
                self.client.set_local_examples(self._local_work())

    def _local_work(self) -> int:
        """Returns the examples that the next push would report."""
        return self.local.examples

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
            return not is_ended_by_script and 0 < round_examples <= self.local.examples
        return self.local.fill_interval()

    @property
    def _has_steps_to_push(self) -> bool:
        return self.local.steps > 0 and not self.has_loaded_weights

    def _synchronize(self, is_last: bool = False) -> None:
        self.buffers.check_frozen(_UNFREEZE_HINT)
        self.buffers.notice_edits(is_every_step=not (self._takes_local_steps or is_last))
        if self.launcher.syncs_in_background and self._merge_reply():
            if self.pusher.has_no_more_steps:
                return self._after_pull()
            if not (is_last or self._is_due()):
                return
        in_background = self.launcher.syncs_in_background and not is_last
        self._compute_update(in_background)
        self._before_push()
        examples, loss = self.local.take()
        self.client.set_local_examples(0)
        if in_background:
            self.buffers.take_corrected_step()
        if not self.buffers.is_update_finite:
            self.pusher.discard()
        elif in_background:
            self._push_in_background([self.buffers.update], examples, loss)
        else:
            self.pusher.push([self.buffers.update], examples, loss)
        if self.pusher.background is None:
            self._load_pulled()
        self._after_pull()
        self._pushed_steps = self.progress.steps
        self.local.begin_interval()

    def _compute_update(self, continues: bool) -> None:
        known = [momentum for momentum in self.momenta.values() if momentum is not None]
        momentum = max(known) if known and len(known) == len(self.momenta) else None
        norm = self.buffers.compute_update(
            max(0, self.progress.steps - self.local.steps), momentum, continues
        )
        if self._spikes is not None:
            self._spikes.on_update(norm)

    def _before_push(self) -> None:
        super()._before_push()
        self.own_model.before_push(self.buffers.is_update_finite)
        if self._epoch_rounds is not None and self._has_own_model:
            self._epoch_rounds.before_push(self.pusher.step + 1)

    def _next_position(self) -> Position | None:
        position = super()._next_position()
        return self.progress.next_epoch_position() if position is None and self.local.epoch_ends else position

    def _would_repeat_steps(self) -> bool:
        # The restarted script finds out whether it was lost between the end of a round and the next epoch.
        return super()._would_repeat_steps() and not self.launcher.has_epoch_rounds

    def _merge_reply(self, has_stepped: bool = True) -> bool:
        """Captures the replica, and continues from any background push. Returns whether there was one."""
        self.buffers.capture()
        if has_reply := self._wait_for_background_push():
            self.buffers.merge_reply(has_stepped)
        return has_reply

    def _after_pull(self) -> None:
        if self.pusher.has_no_more_steps and self.launcher.mode == "fedavg" and not self.client.is_ending():
            # The pull after the last of `--rounds` has no parameters.
            self.buffers.load_exact(with_values=True, with_state=False)
        self._stop_if_asked()
        if not self.is_over and self.pusher.background is None:
            self.own_model.validate(self.validate)

    def _push_epoch(self) -> None:
        if self._has_steps_to_push:
            self._synchronize(is_last=True)
        elif self.pusher.background is not None and self.has_loaded_weights:
            self._wait_for_background_push()
        elif self.pusher.background is not None:
            self.buffers.notice_edits()
            self._merge_reply(has_stepped=False)

    def _push_nothing(self) -> None:
        """Lets a round close that has only the steps of other workers."""
        loaded = self.buffers.copy_moving() if self.has_loaded_weights else {}
        self.buffers.rebase(self.variables.names)
        # A push cannot have the weight 0.
        self.local.examples, self.pusher.work = 1, 0
        self._synchronize(is_last=True)
        self.pusher.work = None
        self.replica.write(loaded)

    # The ends of epochs and rounds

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
        elif self._pushed_steps > earlier and not self.local.steps:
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
        if not is_last and self._pushed_steps <= self._awaited_before and self.local.steps:
            note(
                "each epoch ends a round, which is therefore shorter than `--sync-every`; for longer rounds, "
                "loop over windlass.epochs() or windlass.steps()"
            )
        if self.pusher.background is not None and self._has_steps_to_push:
            self.buffers.notice_edits()
            self._merge_reply()
        elif self.pusher.background is not None:
            self._push_epoch()
        self._epoch_rounds.end(self.epoch_ends.epoch, self.pusher.step + self._has_steps_to_push)
        self._push_epoch()

        def step() -> int | None:
            is_over = self.is_over or self.pusher.has_no_more_steps or self.client.is_stopping()
            return None if is_over else self.pusher.step

        self.epoch_ends.record_wait(self._epoch_rounds.wait(step, self._push_nothing))
        self._awaited_before = self.progress.steps

    def break_loop(self) -> None:
        # Early stopping follows an epoch. The script may also be failing, so it waits for one round at most.
        follows_epoch = self._follows_batches and not self.is_in_step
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
        if self.ends_rounds_late and self.local.body_steps and not self.is_over:
            if self.replica.is_copy:
                raise round_errors.missing_end(self.launcher)
            self._end_body(self._has_edited(), is_last=loop.iteration == loop.count)
        elif not (loop.counts_steps or self.replica.is_copy or self._follows_batches):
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
        if has_edited and self.launcher.has_epoch_rounds and self.progress.steps and not self.local.steps:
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
        return self.launcher.takes_local_steps or self.launcher.local_epochs > 1 or self.progress.counts_steps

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
        steps, self.local.body_steps = self.local.body_steps, 0
        if not self.local.steps:
            return
        if not self.progress.counts_steps:
            self._note_epoch_end()
        # A script that has its own arrays shows the epochs within an iteration only by their examples.
        by_examples = self.local.examples // self.epoch_examples if self.epoch_examples else 0
        has_epochs = max(len(self.local.epoch_ends), by_examples) >= self.launcher.local_epochs
        is_due = is_last or (has_epochs if self.launcher.has_epoch_rounds else self._is_due())
        if has_edited and (self.local.steps > steps or not is_due):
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
        if self.local.steps:
            self.local.end_epoch(self.take_unreported())

    def count_epoch(self) -> None:
        """Pushes the local steps, if this epoch completes a round. An epoch without steps does not count."""
        if self.ends_rounds_late:
            if self.local.body_steps and not self.replica.is_copy:
                self._end_body(self._has_edited())
        elif self.launcher.has_epoch_rounds and self.local.steps:
            self._note_epoch_end()
            if len(self.local.epoch_ends) >= self.launcher.local_epochs:
                self._assign_loaded_weights()
                self._synchronize()
                self._after_round()

    def _after_round(self) -> None:
        self._edits.on_update_sent(self._place)
        self._watch.mark()

    # The end of the training

    def finish(self) -> None:
        if self.is_finished:
            return
        if not self.ends_rounds_late:
            # Such an optimizer moves the parameters of each worker in another way to evaluate them.
            self._edits.on_finish([] if self.replica.has_weight_copies() else self._watch.take_edited())
            self._notice_replaced_weights()
        super().finish()

    def _finish(self) -> None:
        super()._finish()
        self.own_model.validate(self.validate, is_final=True)
        self.own_model.finish()

    def _push_remainder(self) -> None:
        # Weights that the script has loaded since then supersede its last local steps.
        if self._has_steps_to_push and not self.is_over:
            if self.ends_rounds_late and (self.local.body_steps or self.replica.differs_from_sample()):
                warn(
                    "unfinished-round",
                    f"the script did not reach the end of its loop's body with its last {self.local.steps} "
                    "steps, or changed its parameters afterward, so their update is not sent",
                    hint="to stop early without losing steps, put the `break` first in the body",
                )
            else:
                self._synchronize(is_last=True)
        self._wait_for_background_push()
        if self._epoch_rounds is not None and self._has_own_model and not self.is_over:
            self._epoch_rounds.finish()
