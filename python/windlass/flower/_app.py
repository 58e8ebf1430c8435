"""Loads a Flower app, and calls its ServerApp and ClientApp."""

import contextlib
import dataclasses
import functools
import importlib
import sys
import threading
import tomllib
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.common.config import flatten_dict, parse_config_args
from flwr.common.constant import ErrorCode
from flwr.serverapp.strategy import Result, Strategy

from .._clients._loop import ClientCalls
from .._errors import refused, warn
from ._records import Encoded, client_of, decode, encode
from ._sampling import reject_endless_waits


@dataclasses.dataclass(frozen=True)
class StartCall:
    """The arguments of Flower's `Strategy.start`."""

    strategy: Any
    grid: Any
    initial_arrays: ArrayRecord
    num_rounds: int = 3
    timeout: float = 3600
    train_config: ConfigRecord | None = None
    evaluate_config: ConfigRecord | None = None
    evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None = None

    def __post_init__(self) -> None:
        if self.timeout != StartCall.timeout:
            warn(
                "flower-setting",
                "the strategy's `timeout` is ignored, so a round waits for all of its clients",
                hint="pass `--round-deadline` instead",
            )


class App:
    """A Flower app's components and run config."""

    def __init__(self, directory: Path, clients: int, overrides: str) -> None:
        try:
            settings = tomllib.loads((directory / "pyproject.toml").read_text())["tool"]["flwr"]["app"]
            self._references = {name: settings["components"][name] for name in ("serverapp", "clientapp")}
        except (OSError, KeyError) as error:
            raise refused(
                f"{directory} is not a Flower app",
                hint="pass a directory whose pyproject.toml has a [tool.flwr.app.components] table",
            ) from error
        self.clients, self.arguments = clients, (directory, clients, overrides)
        self._run_config = _run_config(settings.get("config", {}), overrides)
        sys.path.insert(0, str(directory))
        set_task_identity()
        self._client_app = self._load("clientapp")
        handlers = getattr(self._client_app, "_registered_funcs", {}).values()
        self.calls = ClientCalls(self._client_app, *handlers)
        # A client holds this while it runs, because it seeds the global generators.
        self.generators_lock = threading.Lock()

    def run_server(self, grid: Any, start: Callable[..., Result]) -> None:
        """Runs the ServerApp, with `start` in place of `Strategy.start`."""
        server_app = self._load("serverapp")
        if getattr(server_app, "_main", True) is None:
            # The grid may reject a `server_fn`. Later, Flower would take that for the failure of a client.
            grid.push_messages([])
        reject_endless_waits(self.clients)
        Strategy.start = start  # type: ignore[method-assign]
        server_app(grid, Context(1, 0, {}, RecordDict(), dict(self._run_config)))

    def call_client(self, message: Message, state: Encoded, number: int) -> tuple[Message, Encoded]:
        """Passes a message to the ClientApp. `number` differs for each message to the same client.

        Returns:
            The reply and the client's new state. If the ClientApp raises, an error reply and `state`.
        """
        node = message.metadata.dst_node_id
        node_config: dict[str, Any] = {"partition-id": client_of(node), "num-partitions": self.clients}
        context = Context(1, node, node_config, decode(state), dict(self._run_config))
        try:
            with self.generators_lock, self.calls.client(node, number):
                reply = self._client_app(message, context)
            if not isinstance(reply, Message):
                raise TypeError(f"the ClientApp returned {type(reply).__name__} instead of a Message")
        except Exception as error:
            traceback.print_exc()
            failure = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, f"{type(error).__name__}: {error}")
            _report_failure(message, failure)
            return Message(failure, reply_to=message), state
        if reply.has_error():
            _report_failure(message, reply.error)
        return reply, encode(context.state)

    def _load(self, component: str) -> Any:
        module, _, attributes = self._references[component].partition(":")
        return functools.reduce(getattr, attributes.split("."), importlib.import_module(module))


def _report_failure(message: Message, error: Error) -> None:
    client, action = client_of(message.metadata.dst_node_id), message.metadata.message_type
    warn(
        "failed-client",
        f"client {client} failed to {action}, and drops out of the round: {error.reason}",
        hint="if it raised an exception, the traceback is in its worker's output",
    )


def _run_config(defaults: dict[str, Any], overrides: str) -> dict[str, Any]:
    hint = "pass a TOML file, or settings such as --run-config 'lr=0.1 name=\"first try\"'"
    try:
        changes = parse_config_args([overrides])
    except Exception as error:
        # The type depends on Flower's version and on whether the settings are in a file.
        raise refused(f"invalid --run-config `{overrides}`: {error.__cause__ or error}", hint=hint) from error
    if overrides.strip() and not changes and not overrides.endswith(".toml"):
        raise refused(f"--run-config `{overrides}` contains no setting", hint=hint)
    config = dict(flatten_dict(defaults))
    for key in changes:
        if key not in config:
            raise refused(
                f"--run-config sets `{key}`, which is not in the app's [tool.flwr.app.config]",
                hint=f"the app's settings are: {', '.join(config) or 'none'}",
            )
    return config | changes


def set_task_identity() -> None:
    """Recent Flower releases cannot create a Message without this identity, and older ones lack it."""
    with contextlib.suppress(ImportError):
        identity = importlib.import_module("flwr.supercore.task_identity").TaskIdentity
        identity.task_id = identity.run_id = identity.node_id = 1
