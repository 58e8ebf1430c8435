"""Finds the variables that a resumed loop carries from one iteration to the next, but has not restored."""

import contextlib
import dis
import itertools
import random
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

import numpy as np

from .._errors import warn
from .._state._devices import is_dtensor
from .._state._objects import is_instance
from .._state._replica import Replica
from ._sources import user_modules

# A variable may hold the whole dataset, so only its beginning is compared.
_ITEMS_MAX, _LEAVES_MAX, _DEPTH_MAX = 32, 256, 6


class UnsavedCheck:
    """Compares the variables of the function that has the loop with their values before the loop.

    This reads arbitrary objects of the script. If that fails, only the warning is lost.
    """

    def __init__(self, frame: FrameType, state: list[Any], replica: Replica) -> None:
        while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("tqdm"):
            frame = frame.f_back
        self._frame, self._state, self._replica = frame, state, replica
        self._before: dict[tuple[Any, ...], Any] = {}
        self._iterations = 0
        with contextlib.suppress(Exception):
            self._own_modules = {"__main__", *user_modules().values()}
            # Since Python 3.13, the locals of a function are a proxy, whose keys are a list.
            self._before = self._sample(set(frame.f_locals) - _assigned_first(frame))

    def after_iteration(self) -> None:
        """Warns about the variables that have changed. It looks at doubling intervals."""
        self._iterations += 1
        if self._iterations.bit_count() == 1:
            with contextlib.suppress(Exception):
                self._compare()

    def _compare(self) -> None:
        replica = self._replica
        own = *replica.read(replica.local).values(), replica.own_state()
        saved = itertools.chain(replica.read_each(replica.kinds()), own, self._state)
        restored = {leaf for value in saved for _, leaf in self._leaves(value) if isinstance(leaf, bytes)}
        changed = {
            str(path[0])
            for path, leaf in self._sample({path[0] for path in self._before}).items()
            if self._before.get(path, leaf) != leaf and leaf not in restored
        }
        if changed:
            self._before = {path: leaf for path, leaf in self._before.items() if path[0] not in changed}
            warn(
                f"the restart has reset variables that the loop changes: {', '.join(sorted(changed))}",
                hint="if training depends on them, list them in state=, and keep numbers in a dict there",
            )

    def _sample(self, names: set[str]) -> dict[tuple[Any, ...], Any]:
        variables = {n: v for n, v in self._frame.f_locals.items() if n in names and not n.startswith("__")}
        leaves = (self._leaves(value, (name,)) for name, value in variables.items())
        return {path: leaf for found in leaves for path, leaf in itertools.islice(found, _LEAVES_MAX)}

    def _leaves(self, value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Any]]:
        """Yields bytes for each array and generator, and text for each number and length."""
        if len(path) > _DEPTH_MAX or path and any(value is saved for saved in self._state):
            return
        if (leaf := _summary(value)) is not None:
            yield path, leaf
        for number, part in enumerate(itertools.islice(self._parts(value), _ITEMS_MAX)):
            yield from self._leaves(part, (*path, number))

    def _parts(self, value: Any) -> Any:
        if isinstance(value, dict | list | tuple | deque):
            return value.values() if isinstance(value, Mapping) else value
        if is_instance(value, "torch.nn", "Module"):
            return value.parameters()
        if is_instance(value, "torch.optim", "Optimizer") or is_instance(
            value, "torch.utils.data", "Dataset"
        ):
            return ()
        if is_instance(value, "torch.optim.lr_scheduler", "LRScheduler"):
            return ()
        if type(value).__name__ in ("DataLoader", "PartitionedLoader"):
            return getattr(value, "sampler", None), getattr(value, "batch_sampler", None)
        return getattr(value, "__dict__", {}).values() if type(value).__module__ in self._own_modules else ()


def _summary(value: Any) -> str | bytes | None:
    if isinstance(value, int | float | np.number):
        return repr(value)
    if isinstance(value, dict | list | deque | set):
        return str(len(value))
    if isinstance(value, np.random.Generator):
        return repr(value.bit_generator.state).encode()
    if isinstance(value, np.random.RandomState):
        return repr(value.get_state()).encode()
    if type(value) is random.Random:
        return repr(value.getstate()).encode()
    try:
        return _first_elements(value)
    except (RuntimeError, TypeError, ValueError):
        # The array is sparse, is not numeric, or has been donated.
        return None


def _first_elements(value: Any) -> bytes | None:
    if is_dtensor(value):
        # Reading it would be a collective call.
        return None
    if is_instance(value, "torch", "Generator"):
        value = value.get_state()
    if is_instance(value, "torch", "Tensor"):
        value = value.detach().reshape(-1)[:_ITEMS_MAX].cpu().cdouble().numpy()
    elif is_instance(value, "jax", "Array"):
        value = np.asarray(sys.modules["jax"].random.key_data(value) if "key" in str(value.dtype) else value)
    return value.flat[:_ITEMS_MAX].astype(complex).tobytes() if isinstance(value, np.ndarray) else None


def _assigned_first(frame: FrameType) -> set[str]:
    """Returns the variables that the code from here on assigns before it reads them."""
    first_use: dict[str, str] = {}
    for instruction in dis.get_instructions(frame.f_code):
        is_variable = any(scope in instruction.opname for scope in ("_FAST", "_NAME", "_GLOBAL", "_DEREF"))
        if is_variable and instruction.offset > frame.f_lasti:
            # Since Python 3.13, one instruction can access two variables.
            names = instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval]
            uses = [word for word in instruction.opname.split("_") if word in ("LOAD", "STORE")]
            first_use = dict(zip(names, uses, strict=False)) | first_use
    return {name for name, use in first_use.items() if use == "STORE"}
