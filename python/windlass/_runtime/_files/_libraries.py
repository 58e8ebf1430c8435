"""Passes paths through a worker's `Files` for the libraries that open them in native code."""

import contextlib
import functools
import operator
import os
from types import ModuleType
from typing import Any, NamedTuple

from .._imports import after_import
from ._calls import Calls
from ._patching import Function, patch
from ._paths import Access


class _Native(NamedTuple):
    """A function, with the position and the keyword of its path."""

    module: str
    name: str
    position: int
    keyword: str
    # None if the next argument is a mode, as in `open`.
    access: Access | None


_NATIVE = [
    _Native("torch", "save", 1, "f", Access.OVERWRITE),
    _Native("torch", "load", 0, "f", Access.READ),
    _Native("torch.jit", "save", 1, "f", Access.OVERWRITE),
    _Native("torch.jit", "load", 0, "f", Access.READ),
    _Native("torch.jit", "ScriptModule.save", 1, "f", Access.OVERWRITE),
    _Native("torch.jit", "RecursiveScriptModule.save", 1, "f", Access.OVERWRITE),
    _Native("torchvision.io.image", "read_file", 0, "path", Access.READ),
    _Native("torchvision.io.image", "write_file", 0, "filename", Access.OVERWRITE),
    _Native("safetensors", "serialize_file", 1, "filename", Access.OVERWRITE),
    _Native("safetensors", "safe_open", 0, "filename", Access.READ),
    _Native("tokenizers", "Tokenizer.save", 1, "path", Access.OVERWRITE),
    _Native("tokenizers", "Tokenizer.from_file", 0, "path", Access.READ),
    _Native("h5py", "File.__init__", 1, "name", None),
    _Native("pyarrow", "memory_map", 0, "path", None),
    _Native("pyarrow", "OSFile", 0, "path", None),
    _Native("pyarrow.parquet", "write_table", 1, "where", Access.OVERWRITE),
    _Native("pyarrow.parquet", "read_table", 0, "source", Access.READ),
    _Native("sqlite3", "connect", 0, "database", Access.EDIT),
    _Native("sqlite3.dbapi2", "connect", 0, "database", Access.EDIT),
    _Native("cv2", "imwrite", 0, "filename", Access.OVERWRITE),
    _Native("cv2", "imread", 0, "filename", Access.READ),
    _Native("onnxruntime", "InferenceSession.__init__", 1, "path_or_bytes", Access.READ),
]
_MODES = {"w": Access.OVERWRITE, "a": Access.EDIT, "x": Access.CREATE, "+": Access.EDIT}
_EVENT_WRITERS = ("tensorboard.summary.writer.event_file_writer", "tensorboardX.event_file_writer")


def install(calls: Calls) -> None:
    """Patches each library when the script imports it."""
    for native in _NATIVE:
        after_import(
            native.module, functools.partial(_patch, native, functools.partial(_call, calls, native))
        )
    for module in _EVENT_WRITERS:
        writer = _Native(module, "EventFileWriter.__init__", 1, "logdir", None)
        after_import(module, functools.partial(_patch, writer, functools.partial(_open_events, calls)))


def _patch(native: _Native, handler: Function, module: ModuleType) -> None:
    owner, _, name = native.name.rpartition(".")
    # Another version may lack the class, or forbid changing it.
    with contextlib.suppress(AttributeError, TypeError):
        patch(operator.attrgetter(owner)(module) if owner else module, name, handler)


def _call(calls: Calls, native: _Native, function: Function, *args: Any, **kwargs: Any) -> Any:
    position = native.position
    given: Any = args[position] if len(args) > position else kwargs.get(native.keyword)
    path = calls.absolute(given)
    # SQLite and Arrow also take URLs and other names.
    if path is None or ":" in os.fsdecode(given).partition("/")[0]:
        return function(*args, **kwargs)
    mode = str(args[position + 1] if len(args) > position + 1 else kwargs.get("mode", "r"))
    access = native.access or next((_MODES[letter] for letter in mode if letter in _MODES), Access.READ)
    location = calls.locate(path, access)
    if location == path or os.path.isdir(path):
        return function(*args, **kwargs)
    if len(args) > position:
        return function(*args[:position], location, *args[position + 1 :], **kwargs)
    return function(*args, **kwargs | {native.keyword: location})


def _open_events(calls: Calls, create: Function, writer: Any, logdir: Any, *args: Any, **kwargs: Any) -> None:
    """TensorBoard writes in native code if TensorFlow is installed."""
    if (path := calls.absolute(logdir)) is not None and "://" not in str(logdir):
        os.makedirs(path, exist_ok=True)
        logdir = calls.locate(path, Access.TOUCH)
    create(writer, logdir, *args, **kwargs)
