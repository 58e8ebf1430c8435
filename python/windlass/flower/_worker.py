"""Runs clients for the rounds that the servers open, with the messages that the ServerApp has published."""

import contextlib
import time
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np
from flwr.app import ArrayRecord, Message

from .._clients._loop import ClientLoop, Diverged, Update
from .._errors import refused, warn
from .._runtime._federation import discard_update
from .._runtime._launcher import Launcher
from .._state import _tree
from .._state._layout import Flat
from .._windlass import RunEnded
from . import _own_loop, _records
from ._app import App
from ._journal import Journal, Phase, position_of, wait_for
from ._locks import Lock, Locks
from ._model import Model
from ._plan import PLAN_FILE, Plan

T = TypeVar("T")

# A worker holds back at most this much of a round's updates. See `Worker._train`.
_HELD_BYTES_MAX = 256 << 20
_DECLARATION_WARNING_SECONDS = 45


def run(app: App, connection: Launcher) -> None:
    """Runs a worker other than rank 0, which learns the model from the journal."""
    journal, started = Journal(connection.directory), time.monotonic()

    def declaration() -> Any:
        if time.monotonic() - started > _DECLARATION_WARNING_SECONDS:
            warn(
                "flower-waiting",
                f"still waiting for the ServerApp to start training, and to write to {journal.directory}",
                hint="if the workers are on several nodes, they must share the run directory",
            )
        # Without a plan, a declaration may be left from a launch that failed.
        return journal.declaration() if (connection.directory / PLAN_FILE).exists() else None

    declared = wait_for(declaration)
    if declared == _own_loop.DECLARATION:
        _own_loop.serve(app, connection)
    else:
        Worker(app, connection, declared, np.zeros(declared["size"], np.float32)).run()


class Worker(ClientLoop):
    """A worker that has joined the run.

    It follows the servers, also back to a checkpoint, and takes everything else from the journal. It never
    waits for a particular worker to reach a round, because that worker may have been rolled back.
    """

    def __init__(self, app: App, connection: Launcher, declaration: dict[str, Any], values: Flat) -> None:
        self._app, self._rank = app, connection.rank
        self._peers = [rank for rank in range(connection.size) if rank != connection.rank]
        self._model = Model(declaration["signature"])
        self._journal = Journal(connection.directory)
        self._locks = Locks(self._journal.directory)
        connection.join(self._model.variables, values, **declaration["options"])
        super().__init__(connection, values, app.calls)
        self._locks.acquire(Lock.ALIVE, self._rank)
        self._has_custom_aggregation = "aggregates" in declaration["options"]
        self.plan = Plan.read(connection.directory)
        # The final parameters, once training is over.
        self.result: Flat | None = None

    def run(self) -> None:
        """Trains and evaluates clients until the run is over, then leaves it."""
        self.run_rounds(lambda step: self._run_round(step + 1))

    def _run_round(self, round_: int) -> None:
        """Evaluates the previous round's model, then trains on it."""
        previous = round_ - 1
        if previous < (first := self._journal.first_round()):
            raise refused(
                f"the run has rolled back to round {previous}, but client state is saved from round {first}",
                hint="restore the run's checkpoints, or start a new run",
            )
        self._model.check_finite(self._values, f"the global model after round {previous}")
        self._locks.acquire(Lock.BUSY, self._rank)
        self._publish_model(previous)
        arrays = self._model.unpack(self._values, is_initial=previous == 0)

        def instructions() -> Any:
            if previous < self._journal.first_round():
                # Rounds with a deadline have passed this worker by.
                return {"recipients": {}, "default": None, "lr": None}
            return self._journal.instructions(round_, "train") if self._evaluate(previous, arrays) else None

        self._train(round_, self._wait_for_server(instructions), arrays)

    def _fetch_result(self) -> int | None:
        """Takes part in evaluating the final model. Returns a step if the run rolls back meanwhile."""
        if (step := self._run.result(self._values)) is not None:
            return step
        self._model.check_finite(self._values, "the final model")
        self.result = self._values.copy()
        arrays = self._model.unpack(self._values)

        def is_recorded() -> bool:
            last = self._journal.last_round()
            return last is not None and self._evaluate(last, arrays) and self._journal.has_record(last)

        self._wait_for_server(is_recorded)
        return self._run.result(self._values)

    def _publish_model(self, round_: int) -> None:
        with self._locks.holding(Lock.MODEL, round_):
            if round_ in self._journal.model_rounds() or self._journal.has_record(round_):
                return
            exact = self._values
            if self.plan.compresses_pulls:
                exact = np.empty_like(self._values)
                self._run.fetch(exact)
            self._journal.write_model(round_, exact)

    def _evaluate(self, round_: int, arrays: ArrayRecord) -> bool:
        """Runs the evaluations that no other worker has begun. Returns whether all of them are complete."""
        if round_ == 0:
            return True
        if (instructions := self._journal.instructions(round_, "evaluate")) is None:
            return False
        recipients, own = set(instructions["recipients"]), set(self._run.assigned())
        missing = recipients.difference(self._journal.replied(round_, "evaluate"))
        # The servers do not wake a worker that has no client in the next round, so others stand in for it.
        for client in sorted(missing, key=lambda client: (client not in own, client)):
            if not self._locks.try_acquire(Lock.CLIENT, client):
                continue
            if not self._journal.has_replied(round_, "evaluate", client):
                reply = self._call(client, round_, "evaluate", _message_for(client, instructions), arrays)
                self._journal.write_reply(round_, "evaluate", client, _records.encode_reply(reply, True))
            self._locks.release(Lock.CLIENT, client)
        return recipients.issubset(self._journal.replied(round_, "evaluate"))

    def _train(self, round_: int, instructions: dict[str, Any], arrays: ArrayRecord) -> None:
        """Trains this worker's clients, and pushes their updates.

        The quorum is 1 so that clients can fail, but then the servers would also close a round without a
        worker that is restarting. So updates are held back until all workers have trained their clients.
        """
        plan = self.plan
        holds_back = plan.quorum == 1 and plan.waits_for_stragglers and not plan.is_elastic
        held_max = _HELD_BYTES_MAX // self._values.nbytes if holds_back else 0
        held: list[tuple[int, Update, _records.Encoded]] = []
        dropouts: list[tuple[int, _records.Encoded]] = []
        for client in self._run.clients():
            if (message := _message_for(client, instructions)) is None:
                dropouts.append((client, {}))
                continue
            with self._locks.holding(Lock.CLIENT, client):
                reply = self._call(client, round_, "train", message, arrays)
                try:
                    update = self._update_of(reply, client, round_, instructions["weight_key"])
                    encoded = _records.encode_reply(reply, keeps_arrays=False)
                except Diverged:
                    # The state may contain NaN too.
                    self._journal.rewind_state(client, round_, "train")
                    update, encoded = None, _records.encode_rejection(reply)
            if update is None:
                dropouts.append((client, encoded))
            else:
                held.append((client, update, encoded))
            if len(held) > held_max:
                self._send(round_, instructions["lr"], dropouts, held)
        self._locks.release(Lock.BUSY, self._rank)
        if holds_back:
            wait_for(lambda: all([self._is_ready(peer) for peer in self._peers]))
        self._send(round_, instructions["lr"], dropouts, held)

    def _update_of(self, reply: Message, client: int, round_: int, weight_key: str) -> Update | None:
        if reply.has_error() or not self._has_custom_aggregation:
            return self._model.update_of(reply, self._values, weight_key, round_)
        update = self._model.nominal_update_of(reply, self._values, weight_key, round_)
        self._journal.write_complete_reply(round_, client, _records.encode_reply(reply, keeps_arrays=True))
        return update

    def _send(
        self,
        round_: int,
        lr: float | None,
        dropouts: list[tuple[int, _records.Encoded]],
        updates: list[tuple[int, Update, _records.Encoded]],
    ) -> None:
        """Empties both lists. Replies are written first, so that they exist when the round closes."""
        # Dropouts come first. After a push that notices a rollback, they would apply to another round.
        for client, reply in dropouts:
            self._journal.write_reply(round_, "train", client, reply)
            # If the coordinator is restarting, the next pull asks for this client again.
            with contextlib.suppress(RunEnded):
                if reply.get("is_rejected"):
                    discard_update(self._run, client)
                else:
                    self._run.drop_out(client)
        for client, update, reply in updates:
            self._journal.write_reply(round_, "train", client, reply)
            self._run.push(update.delta, update.weight, update.loss, client, lr=lr)
        dropouts.clear()
        updates.clear()

    def _call(
        self, client: int, round_: int, phase: Phase, instruction: _records.Encoded, arrays: ArrayRecord
    ) -> Message:
        """Passes a message to a client whose lock this worker holds, and saves the client's state."""
        before = self._journal.rewind_state(client, round_, phase)
        message = _records.decode_instruction(instruction, client, arrays)
        reply, after = self._app.call_client(message, before, position_of(round_, phase))
        if _tree.dumps(after) != _tree.dumps(before):
            self._journal.write_state(client, round_, phase, after)
        return reply

    def _is_ready(self, peer: int) -> bool:
        """Whether this round need not wait for another worker any longer."""
        # In this order, a worker that dies between the two checks is not mistaken for an idle one.
        is_busy = self._locks.is_held(Lock.BUSY, peer)
        missing_s = self._locks.missing_seconds(peer)
        return not is_busy if missing_s is None else missing_s > self.plan.rejoin_timeout_s

    def _wait_for_server(self, poll: Callable[[], T | None]) -> T:
        if self._rank == 0:
            return wait_for(poll)
        return self._locks.wait_for_server(poll, self.plan.rejoin_timeout_s)


def _message_for(client: int, instructions: dict[str, Any]) -> Any:
    index = instructions["recipients"].get(client, instructions["default"])
    return None if index is None else instructions["messages"][index]
