"""Talks to the launcher, `windlass train -- python ...`, if this script was started by it."""

import json
import math
import os
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from ._windlass import Client, Refused, WindlassError

_VARIABLE = "WINDLASS"


class _Launcher:
    """The connection to the launcher, which says who this worker is."""

    def __init__(self, path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        try:
            self._socket.connect(path)
        except OSError as error:
            sentence = f"the launcher that started this script is gone ({path}: {error.strerror})"
            raise WindlassError(sentence) from error
        self._stream = self._socket.makefile("rwb")
        hello = self._read()
        self.rank: int = hello["rank"]
        self.size: int = hello["size"]
        self.seed: int = hello["seed"]
        self.mode: str = hello["mode"]
        self.is_evaluator: bool = hello["evaluates"]
        # How long a worker trains by itself before it pushes: so many steps, or seconds.
        self.every_steps: int | None = hello["every_steps"]
        self.every_seconds: int | None = hello["every_seconds"]
        self.trains_on: bool = hello["in_flight"] > 1
        # Where this worker may keep what it needs if it is started again.
        self.directory = Path(hello["directory"])
        self._has_joined = False

    def _read(self) -> dict[str, Any]:
        line = self._stream.readline()
        if not line:
            raise WindlassError("the launcher that started this script has ended")
        message: dict[str, Any] = json.loads(line)
        return message

    def _write(self, message: Any, values: NDArray[np.float32] | None = None) -> None:
        self._stream.write(json.dumps(message).encode() + b"\n")
        if values is not None:
            self._stream.write(values.astype("<f4", copy=False).tobytes())
        self._stream.flush()

    def evaluate(
        self,
        variables: Sequence[tuple[str, tuple[int, ...]]],
        values: NDArray[np.float32],
        score: Callable[[NDArray[np.float32]], Any],
    ) -> NoReturn:
        """Scores the values that the launcher sends, one after the other, and then ends this process."""
        self._write({"variables": variables}, values)
        while self._stream.readline():
            sent = np.frombuffer(self._stream.read(values.nbytes), "<f4")
            self._write(_metrics(score(sent)))
        sys.exit()

    def join(
        self,
        variables: Sequence[tuple[str, tuple[int, ...]]],
        values: NDArray[np.float32],
        untrained: str = "",
        **more: Any,
    ) -> Client:
        """Says what this worker trains, and joins the run when its servers are there."""
        if self._has_joined:
            raise Refused("a script joins once: train on without joining, or by windlass train --from RUN")
        self._has_joined = True
        self._write({"variables": variables, "untrained": untrained, **more}, values)
        answer = self._read()
        if "refused" in answer:
            raise Refused(answer["refused"])
        return Client(variables=variables, untrained=untrained, **answer["admitted"])


def _metrics(measured: Any) -> dict[str, Any]:
    """What `evaluate` has returned: an accuracy, or numbers by name."""
    named = dict(measured) if isinstance(measured, Mapping) else {"accuracy": measured}
    numbers = {str(name): float(value) for name, value in named.items()}
    finite = {name: value for name, value in numbers.items() if math.isfinite(value)}
    known: dict[str, Any] = {name: finite.pop(name) for name in ("accuracy", "loss") if name in finite}
    return {**known, "metrics": finite}


# Examples in a pass over the data, if `windlass.shard` has dealt them.
examples = 0
_launcher: _Launcher | None = None


def launcher() -> _Launcher | None:
    """The launcher; None if this script runs alone."""
    global _launcher
    path = os.environ.get(_VARIABLE)
    if path is None:
        return None
    if _launcher is None:
        _launcher = _Launcher(path)
    return _launcher


# Rank, size and seed, in a process that another one speaks for.
_place: tuple[int, int, int] | None = None


def follow(rank: int, size: int, seed: int) -> None:
    """Takes this place from the process that speaks for this one. There is one socket for both."""
    global _place
    _place = rank, size, seed


def rank() -> int:
    """The number of this worker, from 0 on; 0 in a script that runs alone."""
    if _place:
        return _place[0]
    found = launcher()
    return found.rank if found else 0


def size() -> int:
    """The number of workers; 1 in a script that runs alone."""
    if _place:
        return _place[1]
    found = launcher()
    return found.size if found else 1


def is_alone() -> bool:
    """Whether this script was started without `windlass train`."""
    return _VARIABLE not in os.environ


def seed() -> int:
    """The seed of the run, the same in every worker."""
    if _place:
        return _place[2]
    found = launcher()
    return found.seed if found else 1
