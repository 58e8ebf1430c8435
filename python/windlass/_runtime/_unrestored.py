"""Finds what a restart would not restore: the variables that a loop changes, and files that are appended to.

None of this warns or fails a run. It only decides whether a script that is lost may skip its completed work.
"""

import argparse
import builtins
import functools
import io
import os
import sys
import types
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np

from .._state import _own_generators
from . import _files
from ._sources import is_user_file, user_frames

_NUMBERS = (type(None), bool, int, float, np.number, np.bool_)
# A subclass of the script's own could run any code.
_CONTAINERS = (list, dict, set, deque, defaultdict, OrderedDict, Counter)
_GENERATORS = ("Random", "RandomState", "Generator")
# Larger or deeper containers are compared by their length.
_ITEMS_MAX, _DEPTH_MAX = 32, 2
# Of a larger NumPy array, about this many evenly spaced elements are compared.
_ELEMENTS_MAX = 256
# These append lines with timestamps, which no two runs have in common.
_LOGGING_PACKAGES = ("windlass", "logging", "tensorboard", "tensorboardX")

# The variables that earlier loops of each kind have created, such as a loss. A later loop assigns them again.
_temporaries: dict[str, set[tuple[types.CodeType, str]]] = {"training": set(), "batches": set()}


class _Identity:
    """Compares a tensor without reading it from its device, and without keeping it alive."""

    def __init__(self, tensor: Any) -> None:
        self._tensor = weakref.ref(tensor)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self._tensor() is other._tensor()


class LoopVariables:
    """The numbers, arrays, containers, generators and open files that the script has when a loop begins."""

    def __init__(
        self, kind: Literal["training", "batches"], saved: Sequence[Any], holds_parameters: bool
    ) -> None:
        """`saved` are the objects that a restart restores.

        With `holds_parameters`, the script keeps its model in arrays, so only scalars are followed.
        """
        self._saved = {id(value) for value in saved}
        self._holds_parameters = holds_parameters
        self._initial: list[tuple[types.FrameType, bool, dict[str, Any]]] = []
        self._names: list[tuple[types.FrameType, set[str]]] = []
        self._temporaries = _temporaries[kind]
        self.open_file: str | None = None
        for frame in user_frames():
            self._names.append((frame, set(frame.f_locals)))
            for is_global in {True, frame.f_locals is frame.f_globals}:
                variables = frame.f_globals if is_global else frame.f_locals
                if summaries := dict(self._summaries(frame.f_code, variables)):
                    self._initial.append((frame, is_global, summaries))

    def _summaries(self, code: types.CodeType, variables: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        for name, value in list(variables.items()):
            if _is_written_file(value):
                self.open_file = name
            elif not name.startswith("__") and (code, name) not in self._temporaries:
                if (summary := self._summary(value, _DEPTH_MAX)) is not None:
                    yield name, summary

    def _summary(self, value: Any, depth: int) -> Any:
        """Returns something that changes with the value, or None if the value is not followed."""
        kind: Any = type(value)
        if issubclass(kind, _NUMBERS):
            return (value if value == value else "NaN",)
        if id(value) in self._saved:
            return None
        if _is_array(kind):
            return None if self._holds_parameters and value.ndim else _array_summary(value)
        if kind.__name__ in _GENERATORS and _own_generators.generators_in([value]):
            is_repeatable = not _own_generators.is_unseeded_numpy(value)
            return _own_generators.digest(_own_generators.state_of(value)) if is_repeatable else None
        if _is_record(kind):
            value = getattr(value, "__dict__", {})
        elif kind not in _CONTAINERS:
            return None
        if not depth or len(value) > _ITEMS_MAX:
            return len(value)
        return [
            self._summary(item, depth - 1) for item in (value.values() if isinstance(value, dict) else value)
        ]

    def changed(self, iteration: int) -> str | None:
        """Names a variable that has changed, other than the loop's own, which counts the iterations."""
        for frame, is_global, summaries in self._initial:
            variables = frame.f_globals if is_global else frame.f_locals
            for name, initial in summaries.items():
                if name in variables and (now := self._summary(variables[name], _DEPTH_MAX)) != initial:
                    if not (name in ("epoch", "_") and now in [(iteration - 1,), (iteration,)]):
                        return name
        return None

    def close(self) -> None:
        """Called when the loop has ended."""
        for frame, names in self._names:
            self._temporaries.update((frame.f_code, name) for name in set(frame.f_locals) - names)


@functools.cache
def _is_array(kind: type) -> bool:
    names = ("numpy", "ndarray"), ("torch", "Tensor"), ("jax", "Array")
    return any(issubclass(kind, getattr(sys.modules.get(module), name, ())) for module, name in names)


def _array_summary(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return np.asarray(value).flat[:: max(1, value.size // _ELEMENTS_MAX)].tobytes()
    if not hasattr(value, "is_inference"):
        # JAX's arrays are immutable.
        return _Identity(value)
    if value.requires_grad and value.is_leaf:
        # Checkpoints include what the optimizers train.
        return None
    return _Identity(value), value.is_inference() or value._version  # noqa: SLF001, counts in-place edits


@functools.cache
def _is_record(kind: type) -> bool:
    """Whether objects of this type hold the script's own variables, unlike its models and its datasets."""
    if issubclass(kind, (types.SimpleNamespace, argparse.Namespace)):
        return True
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    is_other = any(hasattr(kind, name) for name in ("state_dict", "get_weights", "__getitem__", "__iter__"))
    return (kind.__module__ == "__main__" or isinstance(file, str) and is_user_file(file)) and not is_other


def _is_written_file(value: Any) -> bool:
    if not issubclass(type(value), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)) or value.closed:
        return False
    name = getattr(value, "name", None)
    return bool(value.writable()) and isinstance(name, str) and os.path.isfile(name)


def watch_appends(on_append: Callable[[str], None]) -> None:
    """Calls `on_append` with each file that the script opens for appending.

    An audit hook would see this too, but Python also calls it for every `id()`, and so for every hash of a
    tensor.
    """
    original = builtins.open

    @functools.wraps(original, assigned=("__name__", "__qualname__", "__doc__"))
    def open_and_report(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        opened = original(file, mode, *args, **kwargs)
        if "a" in mode and not isinstance(file, int) and _is_result(Path(os.fsdecode(file))):
            if _calling_package() not in _LOGGING_PACKAGES:
                on_append(os.fsdecode(file))
        return opened

    # Pickle finds a function by its module and its name.
    open_and_report.__module__ = "builtins"
    builtins.open = io.open = open_and_report


def _calling_package() -> str:
    frame = sys._getframe(2)
    while frame.f_back is not None and frame.f_globals.get("__package__") == _files.__name__:
        frame = frame.f_back
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def _is_result(path: Path) -> bool:
    """Libraries resume their downloads into `~/.cache`."""
    return path.is_file() and ".cache" not in path.parts
