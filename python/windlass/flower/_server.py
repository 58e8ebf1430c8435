"""Runs the ServerApp on rank 0, and takes its strategy through the rounds."""

import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any, TypeVar

from flwr.app import ConfigRecord, MetricRecord
from flwr.serverapp.strategy import FedAvg, Result

from .._errors import note, refused, warn
from .._runtime._launcher import Launcher
from .._runtime._round_log import oldest_checkpoint_round
from .._state._layout import Flat
from .._windlass import WindlassError
from . import _own_loop, _privacy, _records, _strategy
from ._aggregation import CustomAggregation
from ._app import App, StartCall
from ._evaluator import model_digest
from ._grid import NodeList, Outcomes
from ._journal import Journal, Phase, wait_for
from ._model import Model
from ._worker import Worker

T = TypeVar("T")


def run(app: App, connection: Launcher) -> None:
    """Runs the ServerApp in this thread, and this rank's clients in another once the strategy starts.

    A ServerApp that sends messages before that has its own loop, and needs only the grid.
    """
    thread, grid = _WorkerThread(), _own_loop.WorkerGrid(app, connection)

    def start(*args: Any, **kwargs: Any) -> Result:
        if grid.has_own_loop:
            return _strategy.start_in_flower(app.clients, *args, **kwargs)
        grid.reject_messages()
        call = StartCall(*args, **kwargs)
        if thread.ident is not None:
            raise refused(
                "the ServerApp starts a second strategy, but a run can only train one",
                hint="start a new run from this one's model with `--init-from RUN`",
            )
        if call.num_rounds < 1:
            raise refused(f"start() got num_rounds={call.num_rounds}", hint="it must be at least 1")
        return _Rounds(app, connection, call, thread).run()

    try:
        with grid:
            app.run_server(grid, start)
        if thread.is_alive():
            raise refused(
                "the ServerApp caught an exception from its strategy, and returned before the last round",
                hint="to stop early, use `--target`",
            )
    except BaseException as error:
        if not thread.is_alive():
            raise
        # The interpreter cannot shut down while another thread is in a call to the servers.
        print(
            f"error: {error}" if isinstance(error, WindlassError) else traceback.format_exc(), file=sys.stderr
        )
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(1)


class _WorkerThread(threading.Thread):
    """The thread of rank 0's worker, which sleeps through rounds in which it has no clients."""

    worker: Worker
    _error: BaseException | None = None

    def __init__(self) -> None:
        super().__init__(name="windlass-flower-worker", daemon=True)

    def run(self) -> None:
        try:
            self.worker.run()
        except BaseException as error:
            self._error = error

    def wait_for(self, poll: Callable[[], T | None]) -> T:
        """Waits for something that depends on the worker, and raises the worker's exception if it fails."""

        def checked() -> T | None:
            result = poll()
            if self._error is not None:
                self.join()
                raise self._error
            return result

        return wait_for(checked)


class _Rounds:
    """The loop that calls a strategy in the order of Flower's `Strategy.start`.

    After a restart, the completed rounds are replayed from the journal. That restores the histories,
    and any state that the strategy derives from round numbers and replies. The replies' arrays are not
    retained, so a strategy with a custom `aggregate_train` gets its saved attributes instead.
    """

    def __init__(self, app: App, connection: Launcher, call: StartCall, thread: _WorkerThread) -> None:
        self._connection, self._call, self._thread = connection, call, thread
        self._strategy = call.strategy
        self._configs: dict[Phase, ConfigRecord] = {
            "train": ConfigRecord() if call.train_config is None else call.train_config,
            "evaluate": ConfigRecord() if call.evaluate_config is None else call.evaluate_config,
        }
        self._nodes = NodeList(app.clients)
        self._journal = Journal(connection.directory)
        self._model = Model.of(call.initial_arrays)
        if connection.has_client_privacy:
            _privacy.check_app(call.strategy, self._model)
        self._arrays = call.initial_arrays
        # The global model as the servers have it. The app may modify `_arrays`.
        self._unmodified = _records.copy_arrays(self._arrays)
        self._result, self._outcomes = Result(), Outcomes()
        _strategy.limit_minimum_nodes(call.strategy, app.clients)
        self._custom: CustomAggregation | None = None
        if _strategy.has_custom_aggregation(call.strategy):
            self._custom = CustomAggregation(app, call.strategy, self._configs, self._journal, self._model)
        self._optimizer = self._server_optimizer(1)
        self._cohort = _strategy.uniform_cohort(call.strategy, app.clients)
        values = self._model.pack(call.initial_arrays, "the initial model")
        declaration = self._declaration(app.clients)
        self._journal.declare(declaration)
        # Only the launcher's evaluator needs the digests of the models, which take long for a large model.
        self._needs_digests = declaration["options"]["evaluates"]
        self._worker = thread.worker = Worker(app, connection, declaration, values)
        self._plan = self._worker.plan
        if (self._plan.rounds, self._plan.clients) != (call.num_rounds, app.clients):
            raise refused(
                f"the run has {self._plan.rounds} rounds and {self._plan.clients} clients, but the app now "
                f"has {call.num_rounds} and {app.clients}",
                hint="resume with the original `--run-config` and `--clients`, or use `--init-from RUN`",
            )

    def run(self) -> Result:
        """Runs all rounds, and leaves the run."""
        if self._journal.has_record(1):
            note(
                "the ServerApp has restarted, and replays the completed rounds without calling `evaluate_fn`"
            )
        self._thread.start()
        first = last = self._restore_strategy()
        for round_ in range(first, self._call.num_rounds + 1):
            if round_ > first:
                self._train(round_)
            if (record := self._journal.record(round_)) is not None:
                self._replay(round_, record)
            elif not self._run_round(round_):
                break
            last = round_
            if self._journal.last_round() is not None:
                break
        self._thread.wait_for(lambda: self._worker.result)
        self._end_training(last)
        self._thread.wait_for(lambda: not self._thread.is_alive())
        self._result.arrays = self._model.unpack(self._thread.wait_for(lambda: self._worker.result))
        return self._result

    def _restore_strategy(self) -> int:
        """Skips to the evaluation of the last round that the strategy has aggregated, and returns that."""
        last = self._journal.last_aggregated_round()
        if self._custom is None or last == 0:
            return 0
        self._custom.restore(last)
        for round_ in range(last):
            record = self._journal.record(round_)
            self._add_train_metrics(round_, record)
            _add_metrics(self._result.evaluate_metrics_clientapp, round_, record["federated"])
            _add_metrics(self._result.evaluate_metrics_serverapp, round_, record["centralized"])
        return last

    def _train(self, round_: int) -> None:
        """Publishes a round's messages, and aggregates the replies unless the servers do."""
        self._configure(round_, "train")
        if self._custom is not None:
            self._thread.wait_for(lambda: bool(self._journal.cohort(round_)) or self._is_over(round_))
            if self._has_reached(round_) or self._journal.replied(round_, "train"):
                self._custom.aggregate(round_)

    def _server_optimizer(self, round_: int) -> _strategy.ServerOptimizer | None:
        return None if self._custom else _strategy.server_optimizer(self._strategy, round_)

    def _declaration(self, clients: int) -> dict[str, Any]:
        fraction_evaluate = getattr(_strategy.innermost(self._strategy), "fraction_evaluate", 1)
        options: dict[str, Any] = {
            "clients": clients,
            "rounds": self._call.num_rounds,
            # If the strategy selects clients itself, all are asked, and those without a message drop out.
            "cohort": self._cohort or clients,
            "quorum": 1,
            "has_client_state": True,
            "dtypes": self._model.dtypes,
            "evaluates": self._call.evaluate_fn is not None or fraction_evaluate > 0,
        }
        if self._optimizer is not None:
            options |= {"optimizer": self._optimizer.spec, "lr": self._optimizer.lr}
        if self._custom is not None:
            options["aggregates"] = type(self._strategy).__name__
        model = self._model
        return {
            "signature": model.signature,
            "variables": model.variables,
            "size": model.size,
            "options": options,
        }

    def _run_round(self, round_: int) -> bool:
        """Waits for a round's model, evaluates it and records the round. Returns False if it never ran."""
        self._thread.wait_for(lambda: self._is_over(round_))
        replies = self._journal.replies(round_, "train")
        is_last = not self._has_reached(round_)
        if is_last and round_ > 0 and not replies:
            return False
        if is_last and self._worker.result is not None:
            self._journal.write_model(round_, self._worker.result)
        record: dict[str, Any] = {"train": replies, "evaluate": {}, "digest": None}
        record |= {"centralized": None, "federated": None}
        if (aggregate := self._journal.aggregate(round_)) is not None:
            record["aggregated"] = aggregate["metrics"]
        self._add_train_metrics(round_, record)
        if (values := self._journal.model(round_)) is None:
            self._skip_evaluation(round_)
        else:
            self._check_participation(round_, replies)
            record |= self._evaluate(round_, values)
        self._journal.write_record(round_, record)
        self._journal.prune(min(round_, oldest_checkpoint_round(self._connection.directory)))
        return True

    def _is_over(self, round_: int) -> bool:
        return self._worker.result is not None or self._has_reached(round_)

    def _has_reached(self, round_: int) -> bool:
        return any(available >= round_ for available in self._journal.model_rounds())

    def _end_training(self, round_: int) -> None:
        """Has the workers evaluate the final model. They leave the run once this round is recorded."""
        self._outcomes.check()
        if self._journal.last_round() is None:
            self._journal.write_last_round(round_)

    def _evaluate(self, round_: int, values: Flat) -> dict[str, Any]:
        """Runs the federated and the centralized evaluation, and returns their part of the round's record."""
        self._load(round_, values)
        replies = {}
        if round_ > 0:
            recipients = self._configure(round_, "evaluate")

            def all_replies() -> dict[int, Any] | None:
                if self._worker.result is not None:
                    self._end_training(round_)
                if not recipients.issubset(self._journal.replied(round_, "evaluate")):
                    return None
                found = self._journal.replies(round_, "evaluate")
                return found if recipients.issubset(found) else None

            replies = self._thread.wait_for(all_replies)
            self._aggregate_evaluate(round_, replies)
        centralized = self._call.evaluate_fn(round_, self._arrays) if self._call.evaluate_fn else None
        if centralized is not None:
            self._result.evaluate_metrics_serverapp[round_] = centralized
        federated = self._result.evaluate_metrics_clientapp.get(round_)
        return {
            "evaluate": replies,
            "digest": model_digest(values) if self._needs_digests else "",
            "centralized": None if centralized is None else dict(centralized),
            "federated": None if federated is None else dict(federated),
        }

    def _skip_evaluation(self, round_: int) -> None:
        """Passes a round whose model no worker has published."""
        self._journal.publish_instructions(round_, "evaluate", _instructions({}))
        if self._plan.waits_for_stragglers:
            warn(
                "lost-client-state",
                f"{self._journal.directory} lacks earlier rounds, so their metrics and client state are lost",
                hint="copy that directory together with the checkpoints",
            )
        else:
            warn(
                "incomplete-round",
                "some rounds are not evaluated, because the next one closed before a worker had their model",
                hint="raise `--round-deadline`, which includes the evaluation of the previous round",
            )

    def _replay(self, round_: int, record: dict[str, Any]) -> None:
        self._add_train_metrics(round_, record)
        if (values := self._journal.model(round_)) is not None:
            self._load(round_, values)
        if round_ > 0 and record["digest"] is not None:
            self._configure(round_, "evaluate")
            self._aggregate_evaluate(round_, record["evaluate"])
        _add_metrics(self._result.evaluate_metrics_serverapp, round_, record["centralized"])

    def _load(self, round_: int, values: Flat) -> None:
        self._arrays = self._model.unpack(values, is_initial=round_ == 0)
        self._unmodified = _records.copy_arrays(self._arrays)

    def _configure(self, round_: int, phase: Phase) -> set[int]:
        """Publishes the strategy's messages. Returns the recipients of those that the workers will see."""
        configure = self._strategy.configure_train if phase == "train" else self._strategy.configure_evaluate
        with _strategy.seeded_sampling(f"{self._connection.seed} {round_} {phase}"):
            messages = list(configure(round_, self._arrays, self._configs[phase], self._call.grid))
        addressed = {
            self._nodes.recipient(m): _records.encode_instruction(m, self._unmodified) for m in messages
        }
        if len(addressed) < len(messages):
            raise refused(
                f"`configure_{phase}` returned several messages for one client in round {round_}",
                hint="send each client at most one message",
            )
        instructions = self._for_training(round_, addressed) if phase == "train" else _instructions(addressed)
        if phase == "train" and self._connection.has_client_privacy:
            planned_lr = self._optimizer.lr if self._optimizer else None
            instructions = _privacy.checked_instructions(instructions, planned_lr)
        if not self._journal.publish_instructions(round_, phase, instructions):
            if self._connection.must_resume_exactly:
                self._connection.stop_run("the strategy sends other messages than before in the same round")
            warn(
                "flower-replay",
                "the strategy's messages differ from those that it sent in the same round before the "
                "restart, so the rest of the run may differ from an uninterrupted one",
                hint="only state that follows from round numbers and the clients' metrics can be restored",
            )
            instructions = self._journal.instructions(round_, phase) or instructions
        return set(instructions["recipients"])

    def _for_training(self, round_: int, addressed: dict[int, _records.Encoded]) -> dict[str, Any]:
        """Returns the instructions for the clients that the servers ask in this round."""
        instructions = _instructions(addressed)
        servers_sample = self._cohort is not None or self._plan.asked < self._plan.clients
        if servers_sample and len(instructions["messages"]) == 1:
            instructions |= {"recipients": {}, "default": 0}
        elif servers_sample and 0 < len(addressed) < self._plan.clients:
            raise refused(
                "`--fraction` or `--cohort` selects the clients, but the strategy has different messages "
                "for its own selection",
                hint="remove the flag, so that the strategy selects the clients",
            )
        optimizer = self._server_optimizer(round_)
        if (optimizer and optimizer.spec) != (self._optimizer and self._optimizer.spec):
            raise refused(
                f"the strategy has changed its server optimizer's settings in round {round_}",
                hint="only the server learning rate may change during a run",
            )
        if optimizer and not all(map(_records.sends_model, instructions["messages"])):
            raise refused(
                "the ServerApp modifies the global model, which is not supported with a server optimizer",
                hint="leave the arrays unchanged in `configure_train` and `evaluate_fn`, or use FedAvg",
            )
        weight_key = getattr(_strategy.innermost(self._strategy), "weighted_by_key", "num-examples")
        return instructions | {"lr": optimizer and optimizer.lr, "weight_key": weight_key}

    def _add_train_metrics(self, round_: int, record: dict[str, Any]) -> None:
        if round_ == 0:
            return
        messages, metrics = _records.decode_replies(record["train"]), record.get("aggregated")
        for message in messages:
            self._outcomes.add(message, "train")
        if self._custom is None:
            # Flower validates the replies and aggregates their metrics. Their arrays are empty.
            _, metrics = FedAvg.aggregate_train(self._strategy, round_, messages)
        _add_metrics(self._result.train_metrics_clientapp, round_, metrics)

    def _aggregate_evaluate(self, round_: int, replies: dict[int, Any]) -> None:
        if (
            metrics := self._strategy.aggregate_evaluate(round_, _records.decode_replies(replies))
        ) is not None:
            self._result.evaluate_metrics_clientapp[round_] = metrics

    def _check_participation(self, round_: int, replies: dict[int, Any]) -> None:
        plan, successes = self._plan, sum("content" in reply for reply in replies.values())
        if round_ > 0 and plan.waits_for_stragglers and len(replies) < plan.asked:
            warn(
                "incomplete-round",
                f"round {round_} closed without {plan.asked - len(replies)} clients, whose worker was lost",
                hint=f"with `--quorum {plan.asked}`, a round requires every client",
            )
        if 0 < successes < plan.quorum:
            warn(
                "incomplete-round",
                f"round {round_} did not change the model, because only {successes} clients trained",
                hint=f"lower `--quorum`, which is {plan.quorum}",
            )


def _instructions(addressed: dict[int, _records.Encoded]) -> dict[str, Any]:
    """Returns the distinct messages, and the index of each recipient's. Other clients get the default."""
    messages: list[_records.Encoded] = []
    recipients = {}
    for client, message in sorted(addressed.items()):
        if not messages or message != messages[-1]:
            messages.append(message)
        recipients[client] = len(messages) - 1
    return {"messages": messages, "recipients": recipients, "default": None}


def _add_metrics(history: dict[int, MetricRecord], round_: int, metrics: Any) -> None:
    if metrics is not None:
        history[round_] = MetricRecord(dict(metrics))
