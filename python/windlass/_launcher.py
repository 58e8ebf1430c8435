"""The connection to the launcher (`windlass train` or `windlass join`) that started this script."""

import contextlib
import json
import math
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np
from numpy.typing import NDArray

from . import _errors, _exit, _watchdog
from ._errors import refused, with_hint
from ._federation import exit_after_study
from ._sources import record_user_modules
from ._windlass import Client, Refused, StudyComplete, WindlassError

FEDERATED_MODES = ("fedavg", "fedbuff", "fedasync")

# The environment variable that holds the path of the launcher's socket.
_SOCKET_VARIABLE = "WINDLASS"
# How long a script may handle SIGTERM after its launcher has died, before it is killed.
_GRACE_SECONDS = 3


class Launcher:
    """A Unix socket that carries lines of JSON, some of them followed by the parameters as float32."""

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        try:
            self._socket.connect(path)
        except OSError as error:
            message = with_hint(
                f"cannot connect to the launcher at {path}: {error.strerror}",
                hint=f"restart the launcher, or unset {_SOCKET_VARIABLE} to run as a single process",
            )
            raise WindlassError(message) from error
        # A private directory, which the launcher removes when it exits.
        self.scratch = Path(path).parent
        self._stream = self._socket.makefile("rb")
        self._writing = threading.RLock()
        self._process = os.getpid()
        hello = self._read()
        self._start_watchdog()
        self.rank: int = hello["rank"]
        self.size: int = hello["size"]
        self.seed: int = hello["seed"]
        self.mode: str = hello["mode"]
        self.is_evaluator: bool = hello["evaluates"]
        # --sync-every, as either a number of steps or a time.
        self.sync_every_steps: int | None = hello["every_steps"]
        self.sync_every_seconds: int | None = hello["every_seconds"]
        self.syncs_in_background: bool = hello["in_flight"] > 1
        # The run directory, where a worker saves the state that it needs after a restart.
        self.directory = Path(hello["directory"])
        # Where a site of a federation saves the final model, if it does not share rank 0's directory.
        self.model_copy: str | None = hello["model_copy"]
        # In fedbuff and fedasync, `windlass compare` limits the updates of all clients to those of fedavg.
        self.client_updates: int | None = hello["client_updates"]
        # A run that began before plan format 4 keeps its variables, its strategy and its data order.
        self.is_released_format: bool = hello["format"] < 4
        # The strategy of a run that resumes.
        self.share: str | None = hello["share"]
        # The setting that rules out averaging gradients, if there is one.
        self.averaging_obstacle: str | None = hello["averaging_obstacle"]
        self.partition: str = hello["partition"]
        # The number of data partitions. It exceeds `size` if more workers may join.
        self.clients: int = hello["clients"]
        self.is_elastic: bool = hello["is_elastic"]
        self.is_compressed: bool = hello["is_compressed"]
        # False with --no-overlap.
        self.overlaps: bool = hello["overlaps"]
        self.keeps_checkpoints: bool = hello["keeps_checkpoints"]
        # Whether every push waits for one from each other worker.
        self.is_lockstep: bool = hello["is_lockstep"]
        # The model of --init-from, or the result of a finished run that this launch extends.
        self.init_from: str | None = hello["init_from"]
        self.extends: bool = hello["extends"]
        # Whether this script has found that it cannot skip completed work.
        self.starts_over: bool = hello["starts_over"]
        # What torchrun would report about this node and this process.
        self.local_rank: int = hello["local_rank"]
        self.local_size: int = hello["local_size"]
        self.restarts: int = hello["restarts"]
        self.restarts_max: int = hello["restarts_max"]
        self.name: str = hello["name"]
        # The node's GPUs, if this worker sees only some of them.
        self.all_gpus: str | None = hello["all_gpus"]
        # Whether the run may start from the parameters of this process.
        self.sends_parameters: bool = hello["sends_parameters"]
        # Whether this process is a site of a study, and whether it only runs for `windlass describe`.
        self.is_site: bool = hello["is_site"]
        self.is_described = self.is_site and self.sends_parameters
        self.has_joined = False

    @property
    def is_federated(self) -> bool:
        """Whether each worker trains as a federated client."""
        return self.mode in FEDERATED_MODES

    @property
    def takes_local_steps(self) -> bool:
        """Whether the run uses --sync-every."""
        return self.sync_every_steps is not None or self.sync_every_seconds is not None

    @property
    def is_gone(self) -> bool:
        """Whether the launcher has closed the connection, normally because it has exited."""
        return _watchdog.is_closed(self._socket)

    def _start_watchdog(self) -> None:
        # The launcher starts each script in a new process group, which also contains a wrapping shell and
        # DataLoader workers. The write end of the pipe stays open until this process exits.
        lifeline, _ = os.pipe()
        _watchdog.start(self._socket, -os.getpgrp(), _GRACE_SECONDS, lifeline)
        os.close(lifeline)

    def _read(self) -> dict[str, Any]:
        line = self._stream.readline()
        if not line:
            raise WindlassError("the launcher that started this script has exited")
        message: dict[str, Any] = json.loads(line)
        return message

    def _write(self, message: Any, *payload: Any) -> None:
        with self._writing:
            for part in json.dumps(message).encode() + b"\n", *payload:
                self._socket.sendall(part)

    def warn(self, text: str) -> None:
        """Has the launcher show a warning."""
        if os.getpid() == self._process:
            with contextlib.suppress(OSError):
                return self._write({"warning": text})
        print(f"warning: {text}", file=sys.stderr)

    def restart(self, start_over: bool = False) -> NoReturn:
        """Has the launcher start this script again. With `start_over`, it will then skip no work."""
        # The lock is never released, so that another thread cannot interfere.
        self._writing.acquire()
        with contextlib.suppress(OSError, ValueError, WindlassError):
            self._write({"restart": {"start_over": start_over}})
            self._read()
            sys.stdout.flush()
            sys.stderr.flush()
        os.killpg(os.getpgrp(), signal.SIGKILL)
        raise AssertionError("SIGKILL cannot be survived")

    def serve_evaluations(
        self,
        variables: Sequence[tuple[str, tuple[int, ...]]],
        values: NDArray[np.float32],
        evaluate: Callable[[NDArray[np.float32]], Any],
    ) -> NoReturn:
        """Evaluates each set of parameters that the launcher sends, then exits the process."""
        self._write({"variables": variables})
        while self._stream.readline():
            received = np.frombuffer(self._stream.read(values.nbytes), "<f4")
            message = _metrics_message(evaluate(received))
            record_user_modules()
            self._write(message)
        sys.exit()

    def join(
        self,
        variables: Sequence[tuple[str, tuple[int, ...]]],
        values: NDArray[np.float32] | list[NDArray[np.float32]],
        untrained: str = "",
        state: bytes = b"",
        **options: Any,
    ) -> Client:
        """Describes the model to the launcher, waits for the servers to start, and connects to them."""
        if self.has_joined:
            raise refused(
                "a script that calls train_clients() can join a run only once",
                hint="start a new run with `windlass train --init-from RUN`",
            )
        if self.is_site and options.get("share") != "updates":
            raise refused(
                "a site cannot use train_clients(), a Flower app or a process group",
                hint="train one model in the script's own loop, with a join() or windlass.keras.Share",
            )
        self.has_joined = True
        record_user_modules()
        model = {"variables": variables, "untrained": untrained, "state_bytes": len(state)}
        pieces = values if isinstance(values, list) else [values]
        self._write(model | options, *([*pieces, state] if self.sends_parameters else []))
        reply = self._read()
        if "refused" in reply:
            raise Refused(reply["refused"])
        is_rank = "process_group_timeout_s" in options
        try:
            client = Client(variables=variables, untrained=untrained, is_rank=is_rank, **reply["admitted"])
        except StudyComplete:
            if not self.is_site:
                raise
            exit_after_study()
        _exit.install_hooks()
        return client


def _metrics_message(result: Any) -> dict[str, Any]:
    """Converts the result of `evaluate`, an accuracy or a dict of metrics, to the launcher's format."""
    named = dict(result) if isinstance(result, Mapping) else {"accuracy": result}
    numbers = {str(name): float(value) for name, value in named.items()}
    finite = {name: value for name, value in numbers.items() if math.isfinite(value)}
    standard: dict[str, Any] = {name: finite.pop(name) for name in ("accuracy", "loss") if name in finite}
    return {**standard, "metrics": finite}


class WorkerInfo(NamedTuple):
    """A worker's position in its run."""

    rank: int
    size: int
    seed: int
    partition: str
    clients: int


_connection: Launcher | None = None
_leader_info: WorkerInfo | None = None


def launcher() -> Launcher | None:
    """Returns the connection, opening it on first use, or None if the script runs without the launcher."""
    global _connection
    path = os.environ.get(_SOCKET_VARIABLE)
    if path is None:
        return None
    if _connection is None:
        _connection = Launcher(path)
        if not _connection.is_evaluator:
            _errors.forward_warning = _connection.warn
    return _connection


def launcher_if_training() -> Launcher | None:
    """Like `launcher`, but also None in the evaluator process and in a worker's other processes."""
    connection = None if _leader_info is not None else launcher()
    return None if connection is None or connection.is_evaluator else connection


def follow(leader: WorkerInfo) -> None:
    """Adopts the position of this worker's leader process, the only one that connects to the launcher."""
    global _leader_info
    _leader_info = leader


def worker_info() -> WorkerInfo:
    """Returns this worker's position in the run."""
    if _leader_info is not None:
        return _leader_info
    connection = launcher()
    if connection is None:
        return WorkerInfo(rank=0, size=1, seed=1, partition="iid", clients=1)
    return WorkerInfo(
        connection.rank, connection.size, connection.seed, connection.partition, connection.clients
    )


def rank() -> int:
    """Returns the index of this worker.

    Returns:
        A number from 0 to `world_size() - 1`. It is 0 without the launcher, and in the evaluator process.

    Raises:
        WindlassError: If the launcher that started the script has exited.

    Example:
        if windlass.rank() == 0:
            print("training is complete")
    """
    return worker_info().rank


def world_size() -> int:
    """Returns the number of workers that the run started with.

    Returns:
        The value of `--workers`, or 1 without the launcher.

    Raises:
        WindlassError: If the launcher that started the script has exited.

    Example:
        files = all_files[windlass.rank() :: windlass.world_size()]
    """
    return worker_info().size


def size() -> int:
    """An alias of `world_size`."""
    return world_size()


def is_alone() -> bool:
    """Reports whether the script is running as a single process, without the launcher.

    Returns:
        False under `windlass train`, `join`, `compare` or `flower`, even with one worker. Otherwise True.

    Example:
        epochs = 1 if windlass.is_alone() else 10
    """
    return _SOCKET_VARIABLE not in os.environ


def seed() -> int:
    """Returns the run's seed, which is the same on every worker."""
    return worker_info().seed
