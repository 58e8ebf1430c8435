"""The connection to the launcher (`windlass train` or `windlass join`) that started this script."""

import contextlib
import fcntl
import json
import math
import multiprocessing
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np
from numpy.typing import NDArray

from .. import _errors
from .._errors import refused, warn, with_hint
from .._state import _random
from .._state._conventions import conventions
from .._state._table import Wanted
from .._windlass import Client, Refused, StudyComplete, WindlassError
from . import _environment, _exit, _files, _island, _names, _printed, _unseeded, _watchdog
from ._federation import exit_after_study
from ._hello import Hello
from ._setup import Setup
from ._sources import record_user_modules

# The environment variable that holds the path of the launcher's socket.
_SOCKET_VARIABLE = "WINDLASS"
_WORKER_VARIABLE, _PROCESSES_VARIABLE = "WINDLASS_WORKER", "WINDLASS_NPROC_PER_WORKER"
# Both torchrun and `--nproc-per-worker` set this one.
TORCHRUN_VARIABLE = "TORCHELASTIC_RUN_ID"
# How long a script may handle SIGTERM after its launcher has died, before it is killed.
_GRACE_SECONDS = 3
# How often a site that waits for the others checks its connection.
_SETUP_POLL_MS = 2000


class _SnapshotLost(BaseException):
    """The exception that abandons an evaluation. A script's `except Exception` must not catch it."""


class Launcher(Hello):
    """A Unix socket that carries lines of JSON, some of them followed by the parameters as float32."""

    def __init__(self, path: str) -> None:
        _claim(path)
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
        hello["directory"] = Path(hello["directory"])
        vars(conventions).update(hello.pop("conventions"))
        super().__init__(**hello)
        self._start_watchdog()
        # Whether this process only runs for `windlass describe`.
        self.is_described = self.is_site and self.sends_parameters
        # Whether the model that is being evaluated has embedding rows for `lookup_snapshot`.
        self.has_snapshot_rows = False
        self.has_joined = False
        self.setup = Setup(self, self._request_setup)
        self.client: Client | None = None
        # Whether this worker trains on data that the other members of its run must not learn about.
        self.is_private = self.is_site
        self.has_obstacle = False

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

    def _request_setup(self, request: Any) -> Any:
        _files.release_others()
        with self._writing:
            self._write({"setup": request})
            readable = select.poll()
            readable.register(self._socket, select.POLLIN)
            while not readable.poll(_SETUP_POLL_MS):
                # A restarted server keeps other sites in `join` until this one has joined again.
                if self.client is not None and self.client.is_disconnected():
                    _errors.note("the connection broke before training began, so the script starts again")
                    self.restart()
            reply = self._read()
        if "refused" in reply:
            raise Refused(reply["refused"])
        return reply["agreed"]

    def warn(self, text: str) -> None:
        """Has the launcher show a warning."""
        if os.getpid() == self._process:
            with contextlib.suppress(OSError):
                return self._write({"warning": text})
        print(f"warning: {text}", file=sys.stderr)

    def report_lr(self, lr: float) -> None:
        """Has the launcher record a learning rate that its factor has resulted in."""
        with contextlib.suppress(OSError):
            self._write({"lr": float(f"{lr:.6g}")})

    def report_obstacle(self, reason: str) -> None:
        """Has the launcher stop the run if this worker is lost, because a restart would change the result."""
        if self.recovers_exactly and not self.has_obstacle and os.getpid() == self._process:
            self.has_obstacle = True
            with self._writing, contextlib.suppress(OSError, WindlassError):
                self._write({"obstacle": reason})
                self._read()

    def stop_run(self, reason: str) -> NoReturn:
        """Has the launcher stop the run now, for such a reason. This requires `recovers_exactly`."""
        self.report_obstacle(reason)
        self.restart()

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
        self.setup.on_join(examples=0)
        self._write({"variables": variables})
        while line := self._stream.readline():
            self.has_snapshot_rows = json.loads(line) == "evaluate_with_lookup"
            received = np.frombuffer(self._stream.read(values.nbytes), "<f4")
            try:
                message = _metrics_message(evaluate(received))
            except _SnapshotLost:
                message = _metrics_message({})
            record_user_modules()
            self._write(message)
        sys.exit()

    def join_without_server(self, variables: Sequence[tuple[str, tuple[int, ...]]]) -> None:
        """Describes the model of a site that only validates `models_to_validate`."""
        _names.check(self)
        self.has_joined = True
        self._write({"variables": variables})
        _random.make_unseeded_secret()
        _exit.install_hooks()

    def report_validations(self, validations: list[dict[str, Any]]) -> None:
        """Sends the results for `models_to_validate`, and waits until the launcher has them."""
        self._write({"validated": validations})
        self._read()

    def lookup_snapshot(self, wanted: Wanted, dims: Sequence[int]) -> list[NDArray[np.float32]]:
        """Returns embedding rows of the snapshot that is being evaluated, given the `dim` of every table."""
        rows = [np.empty(len(ids) * dims[table], np.float32) for table, ids in wanted]
        with self._writing:
            counts = [(table, len(ids)) for table, ids in wanted]
            self._write({"lookup": counts}, *(ids for _, ids in wanted))
            has_rows = self._stream.readline() == b'"rows"\n'
            if not has_rows or any(self._stream.readinto(part.data) < part.nbytes for part in rows):
                raise _SnapshotLost
        return rows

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
                "a site cannot run a Flower app",
                hint="pass the function that trains its client to windlass.train_clients()",
            )
        _names.check(self)
        _files.on_join()
        _unseeded.separate()
        self.setup.on_join(options.get("examples", 0))
        self.has_joined = True
        record_user_modules()
        model = {"variables": variables, "untrained": untrained, "state_bytes": len(state)}
        model["process_bytes"] = _private_bytes()
        pieces = values if isinstance(values, list) else [values]
        self._write(model | _names.declared | options, *([*pieces, state] if self.sends_parameters else []))
        reply = self._read()
        if "refused" in reply:
            raise Refused(reply["refused"])
        if reply["admitted"].pop("is_secure", False):
            # The client reads this. A wrapper around the script may not pass on the launcher's environment.
            os.environ["WINDLASS_SECURE_AGGREGATION"] = "1"
        is_rank = "process_group_timeout_s" in options
        try:
            client = Client(variables=variables, untrained=untrained, is_rank=is_rank, **reply["admitted"])
        except StudyComplete:
            if not self.is_site:
                raise
            exit_after_study()
        if client.seed() != self.seed:
            raise refused(
                f"this node has the seed {self.seed}, but the run has {client.seed()}",
                hint=f"pass `--seed {client.seed()}` on every node",
            )
        self.client, self.is_private = client, self.is_site or self.is_node and client.is_federation()
        if self.is_private:
            _random.make_unseeded_secret()
        _printed.client = client
        _exit.install_hooks()
        if is_rank:
            self.report_obstacle("the script has a process group, so its checkpoints are its own")
        if _appended_file is not None:
            on_append(_appended_file)
        return client


def _is_child() -> bool:
    """Whether `multiprocessing` has started this process. It has no parent while it imports the script."""
    is_spawned = any("from multiprocessing." in argument for argument in sys.orig_argv)
    return is_spawned or multiprocessing.parent_process() is not None


def _claim(path: str) -> None:
    """Raises `Refused` in a second process of one worker, for which the launcher would never answer."""
    # Some file systems have no locks. The file stays open, and locked, until this process exits.
    with contextlib.suppress(OSError):
        try:
            fcntl.lockf(os.open(f"{path}.lock", os.O_CREAT | os.O_WRONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            # The script itself may follow a process that is still exiting.
            if _is_child():
                raise refused(
                    "a process that the script has started tries to join the run too",
                    hint='train under `if __name__ == "__main__":`, and without mp.spawn, because the '
                    "launcher starts one process per rank",
                ) from None


def _metrics_message(result: Any) -> dict[str, Any]:
    """Converts the result of `evaluate`, an accuracy or a dict of metrics, to the launcher's format."""
    if isinstance(result, tuple):
        # Only a study needs the number of examples.
        result, _ = result
    named = dict(result) if isinstance(result, Mapping) else {"accuracy": result}
    numbers = {str(name): float(value) for name, value in named.items()}
    finite = {name: value for name, value in numbers.items() if math.isfinite(value)}
    for name in sorted(numbers.keys() - finite.keys()):
        warn(
            "invalid-metric",
            f"evaluate= returned NaN or infinity for {name}, so that value is omitted",
            hint="check the model and the evaluation data",
        )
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
_appended_file: str | None = None


def on_append(file: str) -> None:
    """Records that the script appends to a file, which would get some of its lines twice after a restart."""
    global _appended_file
    _appended_file = file
    if _connection is not None and _connection.client is not None:
        _connection.report_obstacle(f"the script appends to {file}, which would get some lines twice")


def launcher() -> Launcher | None:
    """Returns the connection, opening it on first use, or None if the script runs without the launcher."""
    global _connection
    path = os.environ.get(_SOCKET_VARIABLE)
    if path is None:
        return None
    if _connection is None:
        if processes_per_worker() is not None and os.environ.get("RANK") != "0":
            raise refused(
                "`--nproc-per-worker` requires a PyTorch script that has opened a process group",
                hint='call init_process_group("nccl") first, and wrap the model in DDP or FSDP2; JAX uses '
                "all of a worker's GPUs without this flag",
            )
        _connection = Launcher(path)
        if not _connection.is_evaluator:
            _errors.forward_warning = _connection.warn
    return _connection


def launcher_if_training() -> Launcher | None:
    """Like `launcher`, but also None in the evaluator process."""
    connection = launcher()
    return None if connection is None or connection.is_evaluator else connection


def report_changed_resume(name: str, problem: str, *, hint: str) -> None:
    """Warns that a resumed script does not continue as it would have. An automatic restart stops instead."""
    if (connection := launcher_if_training()) is not None and connection.must_resume_exactly:
        connection.stop_run(problem)
    warn(name, problem, hint=hint)


def socket_directory() -> Path:
    """Returns `Launcher.scratch`, without connecting."""
    return Path(os.environ[_SOCKET_VARIABLE]).parent


def processes_per_worker() -> int | None:
    """Returns the value of `--nproc-per-worker`."""
    return int(os.environ[_PROCESSES_VARIABLE]) if _PROCESSES_VARIABLE in os.environ else None


def worker_settings() -> dict[str, Any]:
    """Returns the fields of `Hello` that every process of a worker knows, without connecting."""
    settings: dict[str, Any] = json.loads(os.environ[_WORKER_VARIABLE])
    return settings


def worker_info() -> WorkerInfo:
    """Returns this worker's position in the run. Any process of the worker may ask, such as a loader's."""
    is_one_of_several = _island.current is not None or TORCHRUN_VARIABLE in os.environ
    if _connection is None and not is_alone() and (is_one_of_several or _is_child()):
        return WorkerInfo(*map(worker_settings().__getitem__, WorkerInfo._fields))
    connection = launcher()
    if connection is None:
        return WorkerInfo(rank=0, size=1, seed=1, partition="iid", clients=1)
    return WorkerInfo(
        connection.rank, connection.size, connection.seed, connection.partition, connection.clients
    )


def rank() -> int:
    """Returns the index of this worker.

    Returns:
        A number from 0 to `world_size() - 1`. The rank is 0 without the launcher, and in the evaluator
        process.

    Raises:
        WindlassError: If the launcher that started the script has exited.

    Example:
        if windlass.rank() == 0:
            print("training is complete")
    """
    _environment.on_read("RANK")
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
    _environment.on_read("WORLD_SIZE")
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
    """Returns the run's seed, which is the same on every worker.

    Returns:
        The value of `--seed`, or else the random seed in the run's plan. Without the launcher, the seed is 1.
        The organizer of a study knows the seed, so never derive a site's noise from the seed.

    Raises:
        WindlassError: If the launcher that started the script has exited.

    Example:
        rng = np.random.default_rng([windlass.seed(), windlass.rank()])
    """
    return worker_info().seed


def _private_bytes() -> int:
    """Returns the memory that this process shares with no other, or 0 if the system does not tell."""
    try:
        _, resident, shared, *_ = Path("/proc/self/statm").read_text().split()
    except OSError:
        return 0
    return (int(resident) - int(shared)) * os.sysconf("SC_PAGE_SIZE")
