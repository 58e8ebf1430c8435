"""Parses the command line, and starts this process in its role."""

import argparse
import importlib.metadata
import os
import re
import sys
from pathlib import Path

from .._errors import refused
from .._runtime._launcher import launcher
from .._windlass import WindlassError
from ._evaluator import report_evaluations

# The oldest and newest supported releases. A later one may change the formulas that the servers reproduce.
FLOWER_MIN, FLOWER_MAX = (1, 27), (1, 42)


def main() -> None:
    """Runs the app named on the command line."""
    parser = argparse.ArgumentParser(
        "python -m windlass.flower", description="Runs an unmodified Flower app."
    )
    parser.add_argument("app", type=Path, help="the app's directory, which contains its pyproject.toml")
    parser.add_argument("--clients", type=int, default=10, help="number of clients (Flower's SuperNodes)")
    parser.add_argument("--run-config", default="", help="config overrides, such as 'num-server-rounds=5'")
    args = parser.parse_args()
    if args.clients < 1:
        parser.error("--clients must be at least 1")
    # Flower reads this when it is imported.
    os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
    try:
        _check_flower_version()
        _run(args.app.resolve(), args.clients, args.run_config)
    except WindlassError as error:
        sys.exit(f"error: {error}")


def _check_flower_version() -> None:
    hint = f"run `pip install 'flwr>={FLOWER_MIN[0]}.{FLOWER_MIN[1]},<{FLOWER_MAX[0]}.{FLOWER_MAX[1] + 1}'`"
    try:
        version = importlib.metadata.version("flwr")
    except importlib.metadata.PackageNotFoundError:
        raise refused("Flower is not installed", hint=hint) from None
    release = tuple(int(number) for number in re.findall(r"\d+", version)[:2])
    if not FLOWER_MIN <= release <= FLOWER_MAX:
        raise refused(f"Flower {version} is not supported", hint=hint)


def _run(directory: Path, clients: int, overrides: str) -> None:
    connection = launcher()
    if connection is not None and not connection.is_federated:
        raise refused(
            f"a Flower app requires a federated mode, but the mode is `{connection.mode}`",
            hint="use `--mode fedavg`, `--mode fedbuff` or `--mode fedasync`",
        )
    if connection is not None and connection.mode == "fedavg" and connection.is_evaluator:
        report_evaluations(connection)

    # These modules import Flower, which the evaluator above does not need.
    from . import _asynchronous, _server, _standalone, _worker
    from ._app import App

    app = App(directory, clients, overrides)
    if connection is None:
        _standalone.run(app)
    elif connection.mode != "fedavg":
        _asynchronous.run(app, connection)
    elif connection.rank == 0:
        _server.run(app, connection)
    else:
        _worker.run(app, connection)
