"""Captures and restores the objects that a script passes as `state=`."""

import enum
import logging
import random
import sys
from collections import deque
from pathlib import PurePath
from types import ModuleType
from typing import Any

import numpy as np

from . import _devices, _own_generators

_PLAIN = (type(None), bool, int, float, str, bytes, np.ndarray, np.generic)
# Settings and helpers that the script creates again in the same way.
_CONSTANT = (PurePath, logging.Logger, ModuleType, enum.Enum, range)
# Only a cycle of references is nested more deeply.
_DEPTH_MAX = 32


def is_restorable_in_place(value: Any) -> bool:
    """Whether `restore` changes this object, rather than returning a new one."""
    if isinstance(value, np.ndarray) or is_instance(value, "torch", "Tensor"):
        return True
    return not (
        isinstance(value, (*_PLAIN, tuple)) or is_instance(value, "jax", "Array") or _is_pytree(value)
    )


def capture(value: Any, depth: int = 0) -> tuple[str, Any]:
    """Returns the kind and the contents of an object, for `_tree.dumps`. Arrays are not copied.

    Raises:
        TypeError: If the object contains something whose state is unknown.
    """
    if depth > _DEPTH_MAX:
        raise TypeError("an object refers to itself")

    def capture_all(items: Any) -> list[Any]:
        return [capture(item, depth + 1) for item in items]

    if isinstance(value, _PLAIN) or is_instance(value, "torch", "Tensor"):
        return "plain", value
    if is_instance(value, "jax", "Array"):
        return _capture_jax_array(value)
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return "state_dict", value.state_dict()
    if isinstance(value, np.random.Generator):
        return "bit_generator", value.bit_generator.state
    if isinstance(value, random.Random):
        return "random", value.getstate()
    if isinstance(value, np.random.RandomState) or is_instance(value, "torch", "Generator"):
        return "generator", value.get_state()
    if isinstance(value, dict):
        return "dict", dict(zip(value, capture_all(value.values()), strict=True))
    if isinstance(value, (list, deque, set, tuple)):
        return ("tuple" if isinstance(value, tuple) else "list"), capture_all(value)
    if _is_pytree(value):
        return "pytree", capture_all(sys.modules["jax"].tree_util.tree_leaves(value))
    if (
        isinstance(value, _CONSTANT)
        or hasattr(value, "__qualname__")
        or is_instance(value, "torch", "device", "dtype")
    ):
        return "constant", None
    if hasattr(value, "__dict__"):
        return "object", capture(vars(value), depth + 1)
    raise TypeError(f"an object of type {type(value).__name__} cannot be saved")


def restore(value: Any, captured: tuple[str, Any]) -> Any:
    """Gives an object the captured contents, in place if possible, and returns it.

    Raises:
        TypeError: If `value` is not the kind of object that was captured.
    """
    kind, contents = captured
    if kind == "plain":
        return _restore_plain(value, contents)
    if kind in ("jax", "key"):
        return _restore_jax_array(value, kind, contents)
    if kind == "dict":
        value = value if isinstance(value, dict) else {}
        items = {key: restore(value.get(key), item) for key, item in contents.items()}
        value.clear()
        value.update(items)
        return value
    if kind in ("list", "tuple"):
        return _restore_sequence(value, kind, contents)
    if value is None and kind != "constant":
        raise TypeError("the saved state has an object that the script has not created yet")
    match kind:
        case "state_dict":
            _devices.load_state_dict(value, contents)
        case "bit_generator":
            value.bit_generator.state = contents
        case "random":
            value.setstate(contents)
        case "generator":
            _own_generators.set_state(value, contents)
        case "object":
            attributes = vars(value)
            attributes.update({key: restore(attributes.get(key), item) for key, item in contents[1].items()})
        case "pytree":
            leaves, structure = sys.modules["jax"].tree_util.tree_flatten(value)
            return structure.unflatten([restore(*pair) for pair in zip(leaves, contents, strict=True)])
    return value


def _restore_plain(value: Any, contents: Any) -> Any:
    layouts = [(getattr(array, "shape", None), getattr(array, "dtype", None)) for array in (value, contents)]
    if isinstance(value, np.ndarray) and value.flags.writeable and layouts[0] == layouts[1]:
        value[...] = contents
    elif is_instance(value, "torch", "Tensor") and layouts[0] == layouts[1]:
        value.data.copy_(contents)
    else:
        return _devices.place(contents, value)
    return value


def _restore_sequence(value: Any, kind: str, contents: list[Any]) -> Any:
    current = list(value) if isinstance(value, (list, deque, tuple)) else []
    items = [restore(current[i] if i < len(current) else None, item) for i, item in enumerate(contents)]
    if kind == "tuple":
        return value._make(items) if hasattr(value, "_make") else tuple(items)
    if not isinstance(value, (list, deque, set)):
        return items
    value.clear()
    (value.update if isinstance(value, set) else value.extend)(items)
    return value


def _capture_jax_array(array: Any) -> tuple[str, Any]:
    import jax

    if jax.numpy.issubdtype(array.dtype, jax.dtypes.prng_key):
        return "key", (np.asarray(jax.random.key_data(array)), str(jax.random.key_impl(array)))
    # NumPy has no portable name for bfloat16 and the 8-bit floats, and float32 holds them exactly.
    host = np.asarray(array)
    return "jax", (host.astype(np.float32) if host.dtype.kind == "V" else host, str(array.dtype))


def _restore_jax_array(value: Any, kind: str, contents: Any) -> Any:
    import jax

    data, name = contents
    array = jax.random.wrap_key_data(data, impl=name) if kind == "key" else data.astype(jax.numpy.dtype(name))
    return put_like(array, value)


def put_like(array: Any, like: Any) -> Any:
    """Returns a JAX array with the sharding of `like`, if that has one and is of the same shape."""
    import jax

    is_placed = isinstance(like, jax.Array) and like.committed and like.shape == array.shape
    return jax.device_put(array, like.sharding if is_placed else None)


def is_instance(value: Any, module: str, *names: str) -> bool:
    """Like `isinstance`, but without importing a framework that the script does not use."""
    library = sys.modules.get(module)
    return library is not None and isinstance(value, tuple(getattr(library, name) for name in names))


def _is_pytree(value: Any) -> bool:
    """Whether this is a custom JAX container, such as a Flax `TrainState`."""
    is_custom = "jax" in sys.modules and not isinstance(value, (dict, list))
    return is_custom and not sys.modules["jax"].tree_util.all_leaves([value])
