"""Runs the rule of `--aggregate FILE:NAME` for server 0, whose side is `ps/src/aggregator/rule`."""

import contextlib
import functools
import importlib
import inspect
import io
import json
import math
import os
import socket
import sys
import traceback
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ._errors import note, refused
from ._runtime import _watchdog
from ._runtime._sources import record_user_modules
from ._state import _attributes, _tree
from ._state._update import NamedArrays, Update
from ._windlass import WindlassError

_GRACE_SECONDS = 1.0
# A mean can leave the range of its terms by about this fraction of their size, through rounding.
_ROUNDING = 1e-5
_RESULT_HINT = "return a dict with the names and shapes of `model`, or None to abandon the round"


class _Request(NamedTuple):
    """The server's request to aggregate one round."""

    model: NamedArrays
    updates: list[Update]
    saved: bytes
    # For each statistic, the lowest and the highest values of the clients.
    ranges: dict[str, tuple[NDArray[Any], NDArray[Any]]]


class _Rule:
    """A function or a strategy, with the state that the server saves for it."""

    def __init__(self, source: str) -> None:
        file, _, name = source.rpartition(":")
        module = _load(Path(file)) if file.endswith(".py") else importlib.import_module(file)
        if not hasattr(module, name):
            raise refused(f"{file} does not define `{name}`", hint="name a function or a Flower strategy")
        self._function = rule = getattr(module, name)
        if isinstance(rule, type):
            raise refused(f"`{name}` is a class", hint=f"name an instance, such as `rule = {name}()`")
        if hasattr(rule, "aggregate_train"):
            from .flower._rule import StrategyRule

            self._function = StrategyRule(rule)
        try:
            inspect.signature(self._function, follow_wrapped=False).bind("model", "updates", "state")
        except TypeError:
            raise refused(
                f"`{name}` cannot be called as {name}(model, updates, state)",
                hint="name such a function, or a strategy from `flwr.serverapp.strategy`",
            ) from None
        self._owner = getattr(rule, "__self__", rule)
        self._initial, self._attributes = _attributes.dumps(self._owner), b""

    def __call__(self, model: NamedArrays, updates: list[Update], saved: bytes) -> tuple[Any, bytes]:
        """Returns the rule's result and its next state. After a fault, `saved` is not the latest state."""
        state, attributes = _tree.loads(saved) if saved else ({}, b"")
        if attributes != self._attributes:
            _attributes.restore(self._owner, attributes, self._initial)
        result = self._function({name: array.copy() for name, array in model.items()}, updates, state)
        self._attributes = _attributes.dumps(self._owner, self._initial)
        try:
            return result, _tree.dumps((state, self._attributes))
        except TypeError as error:
            raise refused(
                f"in `state`, {error}", hint="store only arrays, tensors, numbers, strings, lists and dicts"
            ) from None


def main() -> None:
    """Answers the server until it disconnects or the rule fails."""
    connection = socket.socket(fileno=os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    _watchdog.start(connection, -os.getpid(), _GRACE_SECONDS)
    os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
    requests = connection.makefile("rb")

    def reply(*payload: Any, **header: Any) -> None:
        record_user_modules()
        with contextlib.suppress(ConnectionError):
            for piece in json.dumps(header).encode() + b"\n", *payload:
                connection.sendall(piece)

    try:
        rule = _Rule(sys.argv.pop())
        reply()
        while (request := _receive(requests)) is not None:
            result, state = rule(request.model, request.updates, request.saved)
            gradient = [] if result is None else _pseudo_gradient(request, result)
            reply(state, *gradient, state_bytes=len(state), has_gradient=result is not None)
            del request, result, gradient
    except WindlassError as error:
        reply(error=str(error))
    except Exception as error:
        frames = error.__traceback__
        while frames and frames.tb_frame.f_code.co_filename == __file__:
            frames = frames.tb_next
        traceback.print_exception(type(error), error, frames)
        # The sites of a study see this text, and the exception's message may quote an update.
        reply(error=f"it raised {type(error).__name__}")


def _load(file: Path) -> ModuleType:
    """Imports a file that can import its neighbors, as a script can."""
    module = ModuleType(file.stem)
    module.__file__ = str(file.absolute())
    sys.path.insert(0, str(file.resolve().parent))
    sys.modules.setdefault(file.stem, module)
    exec(compile(file.read_bytes(), module.__file__, "exec"), vars(module))
    return module


def _receive(requests: io.BufferedReader) -> _Request | None:
    """Returns the next round, or None if the server has disconnected."""

    def read(count: int) -> bytearray:
        buffer = bytearray(count)
        if requests.readinto(buffer) < count:
            raise EOFError
        return buffer

    def arrays() -> NamedArrays:
        return {
            name: np.frombuffer(read(4 * math.prod(shape)), np.float32).reshape(shape)
            for name, shape in header["variables"]
        }

    try:
        header = json.loads(requests.readline())
        saved, model, updates = bytes(read(header["state_bytes"])), arrays(), []
        for client, examples, work, loss, logged in header["updates"]:
            metrics = {name: float(value) for name, value in logged}
            updates.append(
                Update(header["round"], client, examples, work, float(loss), metrics, arrays(), model)
            )
    except (EOFError, ConnectionError, json.JSONDecodeError):
        return None
    ranges = {}
    for name in header["statistics"]:
        values = [model[name] - update.delta[name] for update in updates]
        ranges[name] = functools.reduce(np.minimum, values), functools.reduce(np.maximum, values)
    return _Request(model, updates, saved, ranges)


def _pseudo_gradient(request: _Request, result: Any) -> list[memoryview]:
    """Checks a rule's result, and returns the bytes of the model minus that result."""
    model = request.model
    if not isinstance(result, Mapping):
        raise refused(f"it returned a {type(result).__name__}", hint=_RESULT_HINT)
    if different := sorted(map(str, model.keys() ^ result.keys())):
        problem = "lacks" if different[0] in model else "has the unknown name"
        raise refused(f"its result {problem} `{different[0]}`", hint=_RESULT_HINT)
    gradient = []
    for name, before in model.items():
        after = result[name]
        after = np.asarray(after.detach().cpu() if hasattr(after, "detach") else after)
        if after.shape != before.shape:
            raise refused(f"its `{name}` has the shape {after.shape}, not {before.shape}", hint=_RESULT_HINT)
        difference = np.subtract(before, after, out=np.empty_like(before))
        if not np.isfinite(difference).all():
            raise refused(
                f"its `{name}` contains NaN or infinity", hint="return None to abandon such a round"
            )
        if name in request.ranges and difference.any():
            _keep_in_range(difference, before, *request.ranges[name])
        gradient.append(_tree.bytes_of(difference))
    return gradient


def _keep_in_range(
    difference: NDArray[Any], before: NDArray[Any], lowest: NDArray[Any], highest: NDArray[Any]
) -> None:
    """Keeps a statistic from overshooting, as under momentum. A mean or a median is unaffected."""
    after = before - difference
    nearest = np.clip(after, lowest, highest)
    is_outside = abs(after - nearest) > _ROUNDING * np.maximum(abs(before), abs(nearest))
    if is_outside.any():
        np.copyto(difference, before - nearest, where=is_outside)
        note("the rule has moved a buffer beyond the values of all clients, so it is kept within their range")


if __name__ == "__main__":
    main()
