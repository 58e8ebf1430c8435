"""Runs an app in fedbuff and fedasync, which have no shared rounds, so each worker runs the ServerApp."""

import itertools
import sys
from typing import Any

from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg, Result

from .._clients._loop import ClientLoop, Update
from .._errors import refused, warn
from .._runtime._launcher import Launcher
from .._state import _statistics
from .._state._layout import Flat
from . import _records, _strategy
from ._app import App, StartCall
from ._evaluator import reported_metrics
from ._grid import LocalGrid, NodeList
from ._model import Model


def run(app: App, connection: Launcher) -> None:
    """Runs the ServerApp. Only rank 0 returns from the strategy's `start`."""

    def start(*args: Any, **kwargs: Any) -> Result:
        call = StartCall(*args, **kwargs)
        strategy, model = call.strategy, Model.of(call.initial_arrays)
        _check_strategy(strategy, connection.mode)
        _strategy.limit_minimum_nodes(strategy, app.clients)
        values = model.pack(call.initial_arrays, "the initial model")
        evaluate_config = ConfigRecord() if call.evaluate_config is None else call.evaluate_config
        if connection.is_evaluator:
            numbers, grid = itertools.count(), LocalGrid(app)

            def evaluate(flat: Flat) -> dict[str, float]:
                number, arrays = next(numbers), model.unpack(flat)
                if call.evaluate_fn and (centralized := call.evaluate_fn(number, arrays)) is not None:
                    return reported_metrics(centralized, None)
                replies = grid.send_and_receive(
                    strategy.configure_evaluate(number, arrays, evaluate_config, grid)
                )
                return reported_metrics(None, strategy.aggregate_evaluate(number, replies))

            connection.serve_evaluations(model.variables, values, evaluate)
        statistics = _statistics.find(call.initial_arrays.to_numpy_ndarrays())
        connection.join(
            model.variables,
            values,
            clients=app.clients,
            rounds=call.num_rounds,
            evaluates=True,
            dtypes=model.dtypes,
            updates=_statistics.update_rules(len(model.variables), statistics),
        )
        training = _Training(app, connection, call, model, values)
        training.run_without_rounds(training.train, app.clients, call.num_rounds)
        if connection.rank != 0:
            sys.exit()
        result = Result(arrays=model.unpack(values))
        if call.evaluate_fn and (metrics := call.evaluate_fn(call.num_rounds, result.arrays)) is not None:
            result.evaluate_metrics_serverapp[call.num_rounds] = metrics
        return result

    app.run_server(NodeList(app.clients), start)


def _check_strategy(strategy: Any, mode: str) -> None:
    if _strategy.has_custom_aggregation(strategy) or _strategy.server_optimizer(strategy, 1) is not None:
        raise refused(
            f"the Flower strategy {type(strategy).__name__} cannot be used in {mode}",
            hint="use `--mode fedavg`, or the strategy FedAvg or FedProx",
        )


class _Training(ClientLoop):
    """One worker's part in a call to a strategy's `start`."""

    def __init__(self, app: App, connection: Launcher, call: StartCall, model: Model, values: Flat) -> None:
        super().__init__(connection, values, app.calls)
        self._strategy: FedAvg = call.strategy
        self._config = ConfigRecord() if call.train_config is None else call.train_config
        self._clients, self._model, self._grid = app.clients, model, LocalGrid(app)
        # The latest round, counted from 1, and the strategy's messages for it by client.
        self._round = 0
        self._instructions: dict[int, _records.Encoded] = {}

    def train(self, client: int, earlier_rounds: int) -> Update | None:
        """Returns a client's update, or None if it has failed."""
        if self._round <= earlier_rounds:
            self._configure(earlier_rounds + 1)
        instruction = self._instructions.get(client) or next(iter(self._instructions.values()))
        if not _records.sends_model(instruction):
            raise refused(
                f"`configure_train` modifies the model, which {self._link.mode} does not support",
                hint="use `--mode fedavg`",
            )
        reply = self._grid.deliver(
            _records.decode_instruction(instruction, client, self._model.unpack(self._values))
        )
        weight_key, mixed = self._strategy.weighted_by_key, self._run.mixed_variables()
        return self._model.update_of(reply, self._values, weight_key, self._round, mixed)

    def _configure(self, round_: int) -> None:
        if self.first_step:
            warn(
                "lost-client-state",
                f"worker {self._link.rank} has restarted, so its clients have lost their "
                "`context.state` and start again from their first round",
                hint="use `--mode fedavg`, where client state survives a restart",
            )
        arrays = self._model.unpack(self._values, is_initial=True)
        messages = list(self._strategy.configure_train(round_, arrays, self._config, self._grid))
        addressed = {self._grid.recipient(m): _records.encode_instruction(m, arrays) for m in messages}
        instructions = list(addressed.values())
        is_uniform = all(instruction == instructions[0] for instruction in instructions)
        if not instructions or not (is_uniform or len(addressed) == self._clients):
            raise refused(
                f"{self._link.mode} trains every client, but `configure_train` has no message for some",
                hint="use `--mode fedavg`",
            )
        self._round, self._instructions = round_, addressed

    def _fetch_result(self) -> int | None:
        self._grid.outcomes.check()
        return super()._fetch_result()
