"""Runs an app in fedbuff and fedasync, which have no shared rounds, so each worker runs the ServerApp."""

import itertools
import sys
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp.strategy import FedAvg, Result

from .._clients import Diverged, aborting_on_error
from .._errors import refused, warn
from .._runtime._federation import discard_update
from .._runtime._launcher import Launcher
from .._state._layout import Flat
from .._windlass import Client
from . import _records, _strategy
from ._app import App, StartCall
from ._evaluator import reported_metrics
from ._grid import LocalGrid, NodeList
from ._model import Model


def run(app: App, connection: Launcher) -> None:
    """Runs the ServerApp. Only rank 0 returns from the strategy's `start`."""

    def start(*args: Any, **kwargs: Any) -> Result:
        call = StartCall(*args, **kwargs)
        training = _Training(app, connection, call.strategy, Model.of(call.initial_arrays))
        values = training.model.pack(call.initial_arrays, "the initial model")
        evaluate_config = ConfigRecord() if call.evaluate_config is None else call.evaluate_config
        if connection.is_evaluator:
            numbers = itertools.count()

            def evaluate(flat: Flat) -> dict[str, float]:
                number, arrays = next(numbers), training.model.unpack(flat)
                centralized = call.evaluate_fn(number, arrays) if call.evaluate_fn else None
                federated = (
                    training.evaluate(number, arrays, evaluate_config) if centralized is None else None
                )
                return reported_metrics(centralized, federated)

            connection.serve_evaluations(training.model.variables, values, evaluate)
        training.train(
            values, call.num_rounds, ConfigRecord() if call.train_config is None else call.train_config
        )
        if connection.rank != 0:
            sys.exit()
        result = Result(arrays=training.model.unpack(values))
        if call.evaluate_fn and (metrics := call.evaluate_fn(call.num_rounds, result.arrays)) is not None:
            result.evaluate_metrics_serverapp[call.num_rounds] = metrics
        return result

    app.run_server(NodeList(app.clients), start)


class _Training:
    """One worker's part in a call to a strategy's `start`."""

    def __init__(self, app: App, connection: Launcher, strategy: Any, model: Model) -> None:
        self._strategy: FedAvg = strategy
        if _strategy.has_custom_aggregation(strategy) or _strategy.server_optimizer(strategy, 1) is not None:
            raise refused(
                f"the Flower strategy {type(strategy).__name__} cannot be used in {connection.mode}",
                hint="use `--mode fedavg`, or the strategy FedAvg or FedProx",
            )
        _strategy.limit_minimum_nodes(strategy, app.clients)
        self._connection, self._clients, self.model = connection, app.clients, model
        self._grid: Any = LocalGrid(app)
        self._calls = app.calls

    def evaluate(self, number: int, arrays: ArrayRecord, config: ConfigRecord) -> MetricRecord | None:
        """Runs a federated evaluation in this process."""
        messages = self._strategy.configure_evaluate(number, arrays, config, self._grid)
        return self._strategy.aggregate_evaluate(number, self._grid.send_and_receive(messages))

    def train(self, values: Flat, rounds: int, config: ConfigRecord) -> None:
        """Trains each of this worker's clients `rounds` times, and leaves the result in `values`."""
        run = self._connection.join(
            self.model.variables, values, clients=self._clients, rounds=rounds, evaluates=True
        )
        with aborting_on_error(run):
            step = run.pull(values)
            if step:
                warn(
                    "lost-client-state",
                    f"worker {self._connection.rank} has restarted, so its clients have lost their "
                    "`context.state` and start again from their first round",
                    hint="use `--mode fedavg`, where client state survives a restart",
                )
            for round_ in range(1, rounds + 1):
                if step is None or not self._train_round(run, values, round_, rounds, config):
                    break
            if failure := self._grid.outcomes.failure():
                raise failure
            while run.result(values) is not None:
                pass
            self.model.check_finite(values, "the final model")
        self._calls.finish()
        run.leave()

    def _train_round(self, run: Client, values: Flat, round_: int, rounds: int, config: ConfigRecord) -> bool:
        """Trains each of this worker's clients once. Returns False if the run is over."""
        arrays = self.model.unpack(values, is_initial=True)
        messages = list(self._strategy.configure_train(round_, arrays, config, self._grid))
        addressed = {self._grid.recipient(m): _records.encode_instruction(m, arrays) for m in messages}
        instructions = list(addressed.values())
        is_uniform = all(instruction == instructions[0] for instruction in instructions)
        if not instructions or not (is_uniform or len(addressed) == self._clients):
            raise refused(
                f"{self._connection.mode} trains every client, but `configure_train` has no message for some",
                hint="use `--mode fedavg`",
            )
        updates = self._connection.client_updates or rounds * self._clients
        for client in run.assigned():
            if (round_ - 1) * self._clients + client >= updates:
                continue
            instruction = addressed.get(client, instructions[0])
            if not _records.sends_model(instruction):
                raise refused(
                    f"`configure_train` modifies the model, which {self._connection.mode} does not support",
                    hint="use `--mode fedavg`",
                )
            reply = self._grid.deliver(
                _records.decode_instruction(instruction, client, self.model.unpack(values))
            )
            try:
                update = self.model.update_of(reply, values, self._strategy.weighted_by_key, round_)
            except Diverged:
                discard_update(run, client)
                continue
            if update and run.push_pull([update.delta], update.weight, update.loss, values, client) is None:
                return False
        return True
