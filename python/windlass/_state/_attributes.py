"""Saves and restores the attributes of an aggregation rule, such as a Flower strategy.

Data is replaced as a whole, because a strategy usually creates it in its first round. Other objects are
restored in place.
"""

import sys
from collections import OrderedDict
from typing import Any

import numpy as np

from .._errors import refused, warn
from . import _objects, _tree

_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}
_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict}
_RECORDS = ("ArrayRecord", "MetricRecord", "ConfigRecord", "RecordDict")


def dumps(owner: Any, initial: bytes = b"") -> bytes:
    """Returns the attributes, except those that are unchanged since an earlier result `initial`."""
    before = _entries(initial)
    entries = {name: _entry(owner, name) for name in getattr(owner, "__dict__", {})}
    return _tree.dumps({name: entry for name, entry in entries.items() if entry != before.get(name)})


def restore(owner: Any, saved: bytes, initial: bytes = b"") -> None:
    """Gives the object the attributes that it had at `dumps(owner, initial)`."""
    entries, attributes = _entries(initial) | _entries(saved), getattr(owner, "__dict__", {})
    for name in attributes.keys() - entries.keys():
        del attributes[name]
    for name, entry in entries.items():
        try:
            if entry:
                attributes[name] = _decode(_tree.loads(entry), attributes.get(name))
        except TypeError as error:
            raise refused(
                f"the attribute `{name}` of {type(owner).__name__} cannot be restored",
                hint="create its objects in `__init__`, or store only arrays, numbers, lists and dicts",
            ) from error


def _entries(saved: bytes) -> dict[str, bytes]:
    return dict(_tree.loads(saved)) if saved else {}


def _entry(owner: Any, name: str) -> bytes:
    value = vars(owner)[name]
    try:
        try:
            return _tree.dumps(_encode(value))
        except (TypeError, RecursionError):
            return _tree.dumps(("object", _objects.capture(value)))
    except TypeError as error:
        warn(
            "unsaved-state",
            f"the attribute `{name}` of {type(owner).__name__} will not survive a restart: {error}",
            hint="if it affects the result, store arrays, numbers, lists and dicts instead",
        )
        return b""


def _encode(value: Any) -> tuple[str, Any]:
    kind = type(value).__name__
    if (
        value is None
        or type(value) in (bool, int, float, str, bytes, np.ndarray)
        or isinstance(value, np.generic)
    ):
        return "plain", value
    if kind in _SEQUENCES:
        return kind, [_encode(item) for item in value]
    if kind in _MAPPINGS or kind in _RECORDS:
        return kind, {key: _encode(item) for key, item in value.items()}
    if _objects.is_instance(value, "flwr.app", "Array"):
        return "Array", (value.dtype, tuple(value.shape), value.stype, value.data)
    if hasattr(value, "aggregate_train") and not isinstance(value, type):
        return "strategy", dumps(value)
    raise TypeError(kind)


def _decode(encoded: tuple[str, Any], current: Any) -> Any:
    kind, contents = encoded
    if kind in _SEQUENCES:
        items = dict(enumerate(current)) if isinstance(current, (list, tuple)) else {}
        return _SEQUENCES[kind](_decode(item, items.get(index)) for index, item in enumerate(contents))
    if kind in _MAPPINGS or kind in _RECORDS:
        items = current if isinstance(current, dict) else {}
        mapping = _MAPPINGS.get(kind) or getattr(sys.modules["flwr.app"], kind)
        return mapping({key: _decode(item, items.get(key)) for key, item in contents.items()})
    if kind == "Array":
        return sys.modules["flwr.app"].Array(*contents)
    if kind == "strategy":
        if current is None:
            raise TypeError("the strategy has not been created yet")
        restore(current, contents)
        return current
    return _objects.restore(current, contents) if kind == "object" else contents
