"""Runs an unmodified Flower app: `windlass flower APP [flags]`.

Every worker runs the ServerApp. When that starts its strategy, the worker trains its clients by calling the
ClientApp, and the Windlass servers average the results. Only rank 0 runs the code after the strategy returns.
"""

import argparse
import importlib
import sys
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from ._clients import train_clients
from ._errors import refused
from ._launcher import rank
from ._windlass import Refused


def _flatten(config: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flattens nested TOML tables into dotted keys, which is how an app reads its run config."""
    flat: dict[str, Any] = {}
    for name, value in config.items():
        key = f"{prefix}{name}"
        flat |= _flatten(value, f"{key}.") if isinstance(value, dict) else {key: value}
    return flat


class _App:
    """A Flower app's ServerApp, ClientApp and run config."""

    def __init__(self, directory: Path, clients: int, overrides: str) -> None:
        try:
            project = tomllib.loads((directory / "pyproject.toml").read_text())
            components = project["tool"]["flwr"]["app"]["components"]
        except (OSError, KeyError) as error:
            raise refused(
                f"{directory} is not a Flower app",
                hint="pass a directory whose pyproject.toml has a [tool.flwr.app.components] table",
            ) from error
        self._config = _flatten(project["tool"]["flwr"]["app"].get("config", {}))
        self._config |= _flatten(tomllib.loads(overrides.replace(" ", "\n")))
        self.clients = clients
        sys.path.insert(0, str(directory))
        self.server, self.client = (self._import(components[name]) for name in ("serverapp", "clientapp"))

    @staticmethod
    def _import(reference: str) -> Any:
        module, _, attribute = reference.partition(":")
        return getattr(importlib.import_module(module), attribute)

    def context(self, client: int | None = None) -> Context:
        """Returns the context for a client, or for the ServerApp if `client` is None."""
        node_config: dict[str, Any] = {}
        if client is not None:
            node_config = {"partition-id": client, "num-partitions": self.clients}
        return Context(1, 0 if client is None else client + 1, node_config, RecordDict(), self._config)

    def call_client(self, client: int, message_type: str, content: RecordDict) -> RecordDict:
        """Passes a message to the ClientApp, and returns the content of its reply."""
        reply: Message = self.client(Message(content, client + 1, message_type), self.context(client))
        if reply.has_error():
            raise Refused(f"client {client} failed: {reply.error.reason}")
        return reply.content


class _Grid:
    """The grid passed to the ServerApp, which may only hand it on to a strategy."""

    def __getattr__(self, name: str) -> Any:
        raise refused(
            f"the ServerApp uses grid.{name}, but Windlass does not support messaging clients directly",
            hint="train with FedAvg(...).start(grid, ...)",
        )


def _strategy_start(app: _App) -> Callable[..., Result]:
    """Returns the replacement for `Strategy.start`."""

    def start(
        strategy: Any,
        grid: Any,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None = None,
    ) -> Result:
        if type(strategy) is not FedAvg:
            raise refused(
                f"the Flower strategy {type(strategy).__name__} is not supported",
                hint="use FedAvg, which is the only supported strategy",
            )
        names = list(initial_arrays.keys())
        arrays_key, weight_key = strategy.arrayrecord_key, strategy.weighted_by_key

        def to_record(parameters: list[Any]) -> ArrayRecord:
            return ArrayRecord({name: Array(p) for name, p in zip(names, parameters, strict=True)})

        def to_content(parameters: list[Any], server_round: int, config: ConfigRecord | None) -> RecordDict:
            settings = ConfigRecord({**(config or {}), "server-round": server_round})
            return RecordDict({arrays_key: to_record(parameters), strategy.configrecord_key: settings})

        def fit(parameters: list[Any], config: dict[str, Any]) -> tuple[list[Any], int, dict[str, Any]]:
            content = to_content(parameters, config["round"] + 1, train_config)
            reply = app.call_client(config["client"], "train", content)
            metrics: dict[str, Any] = dict(next(iter(reply.metric_records.values())))
            trained = next(iter(reply.array_records.values()))
            return [trained[name].numpy() for name in names], int(metrics.pop(weight_key)), metrics

        evaluations = 0

        def evaluate(parameters: list[Any]) -> dict[str, Any]:
            nonlocal evaluations
            centralized = evaluate_fn(evaluations, to_record(parameters)) if evaluate_fn else None
            evaluations += 1
            if centralized is not None or not strategy.fraction_evaluate:
                return dict(centralized or {})
            content = to_content(parameters, evaluations, evaluate_config)
            replies = [app.call_client(client, "evaluate", content) for client in range(app.clients)]
            metrics = [next(iter(reply.metric_records.values())) for reply in replies]
            weights = [metric[weight_key] for metric in metrics]
            keys = [n for n, value in metrics[0].items() if n != weight_key and not isinstance(value, list)]
            return {key: float(np.average([m[key] for m in metrics], weights=weights)) for key in keys}

        final = train_clients(
            fit,
            [initial_arrays[name].numpy() for name in names],
            clients=app.clients,
            rounds=num_rounds,
            fraction=strategy.fraction_train,
            evaluate=evaluate,
        )
        if rank():
            sys.exit()
        return Result(arrays=to_record(final))

    return start


def main() -> None:
    """Runs the app named on the command line."""
    parser = argparse.ArgumentParser("python -m windlass.flower", description=__doc__.splitlines()[0])
    parser.add_argument("app", type=Path, help="the app's directory, which contains its pyproject.toml")
    parser.add_argument("--clients", type=int, default=10, help="number of clients (Flower's SuperNodes)")
    parser.add_argument("--run-config", default="", help="config overrides, such as 'num-server-rounds=5'")
    args = parser.parse_args()
    try:
        from flwr.supercore.task_identity import TaskIdentity

        # Recent Flower releases cannot create a Message until these are set.
        TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    except ImportError:
        pass
    try:
        app = _App(args.app.resolve(), args.clients, args.run_config)
    except Refused as error:
        sys.exit(f"error: {error}")
    Strategy.start = _strategy_start(app)  # type: ignore[method-assign]
    app.server(_Grid(), app.context())


if __name__ == "__main__":
    main()
