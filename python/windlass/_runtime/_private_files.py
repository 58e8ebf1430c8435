"""Leaves the files of one process, although every worker runs a script that was written for one.

Rank 0 writes the real files. Once training has begun, the other workers write copies in the run directory,
and read those back. Before that, a script downloads and prepares its data, often for native libraries that
would not find a copy, so only appending is redirected.
"""

import atexit
import builtins
import contextlib
import functools
import io
import os
import re
import shutil
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from . import _exit
from ._file_copies import FileCopies
from ._imports import after_import
from ._launcher import Launcher, socket_directory
from ._sources import user_modules

Function = Callable[..., Any]

# A script that can tell the workers apart decides for itself which of them writes a file.
_KNOWS_RANKS = re.compile(
    rb"""["'](LOCAL_)?RANK["']|init_process_group|(from|import([\w. ]+,)*)\s*\bwindlass\b"""
)
# The functions that open a path in native code: the module, the name, the position and the keyword of the
# path, and the mode. The mode of `h5py.File` is its next argument.
_NATIVE = [
    ("torch", "save", 1, "f", "w"),
    ("torch", "load", 0, "f", "r"),
    ("torch.jit", "save", 1, "f", "w"),
    ("torch.jit", "load", 0, "f", "r"),
    ("safetensors", "serialize_file", 1, "filename", "w"),
    ("safetensors", "safe_open", 0, "filename", "r"),
]

# The mode in which a script checks whether a file exists, for example to decide whether to write a header.
_EXISTENCE = ""

_copies: FileCopies | None = None
_is_training = _has_ended = False
# The shared files that the script has opened for writing before its training.
_open_files = weakref.WeakKeyDictionary[Any, str]()


def install(link: Launcher) -> None:
    """Starts following the script's files."""
    global _copies
    if link.clients == 1 or not _is_for_one_process():
        return
    copies, started = FileCopies(link.directory, link.rank), socket_directory().stat().st_mtime
    _patch(os, "mkdir", functools.partial(_make_directory, copies, started, set()))
    atexit.register(_clean_up, copies, os.getpid())
    if link.rank == 0:
        _patch(builtins, "open", functools.partial(_open_on_rank_0, copies))
        io.open = builtins.open
        return
    _copies = copies
    _patch(builtins, "open", _open)
    io.open = builtins.open
    for name in "stat", "lstat", "access":
        _patch(os, name, _redirecting(0, "path", _EXISTENCE))
    for name in "chmod", "utime", "truncate":
        _patch(os, name, _redirecting(0, "path", "r+"))
    for owner, name in (os, "remove"), (os, "unlink"), (os, "rmdir"), (shutil, "rmtree"):
        _patch(owner, name, _while_training(1, copies.remove))
    for name in "rename", "replace":
        _patch(os, name, _while_training(2, copies.rename))
    _patch(os, "scandir", _scan)
    _patch(os, "listdir", _list)
    for module, name, *argument in _NATIVE:
        after_import(module, functools.partial(_patch, name=name, handler=_redirecting(*argument)))  # type: ignore[arg-type]
    after_import("h5py", lambda h5py: _patch(h5py.File, "__init__", _open_hdf5))
    for module in "tensorboard.summary.writer.event_file_writer", "tensorboardX.event_file_writer":
        after_import(module, lambda writers: _patch(writers.EventFileWriter, "__init__", _open_events))


def are_active() -> bool:
    """Whether this worker's files go to copies."""
    return _copies is not None and _is_training and not _has_ended


def begin_training() -> None:
    """Called when Windlass joins the run for the script."""
    global _is_training
    if _is_training or not _is_for_one_process():
        return
    for file, path in list(_open_files.items()):
        if _copies is not None and not file.closed:
            _copies.take_over(file.fileno(), path)
    _is_training = True


def end() -> None:
    """Called when the script turns out to handle its files itself."""
    global _has_ended
    _has_ended = True


def _is_for_one_process() -> bool:
    if not _has_ended and any(map(_knows_ranks, [sys.argv[0], *user_modules()])):
        end()
    return not _has_ended


@functools.cache
def _knows_ranks(source: str) -> bool:
    return os.path.isfile(source) and _KNOWS_RANKS.search(Path(source).read_bytes()) is not None


def _patch(owner: ModuleType | type, name: str, handler: Function) -> None:
    if (original := getattr(owner, name, None)) is None:
        return

    @functools.wraps(original, updated=())
    def forward(*args: Any, **kwargs: Any) -> Any:
        return handler(original, *args, **kwargs)

    if isinstance(original, type):
        # Annotations may use it as a type.
        setattr(owner, name, type(name, (), {"__new__": lambda _, *args, **kwargs: forward(*args, **kwargs)}))
        return
    if isinstance(owner, ModuleType):
        # Pickle finds a function by its module and its name.
        forward.__module__, forward.__qualname__ = owner.__name__, name
    setattr(owner, name, forward)
    for abilities in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
        if original in abilities:
            abilities.add(forward)


def _resolve(path: Any, mode: str) -> Any:
    """Returns the path that this worker opens in place of the script's."""
    if _copies is None or _has_ended or _copies.is_busy or (real := _copies.followed(path)) is None:
        return path
    is_own = _begins_copy(mode) or _copies.has(real) or mode == _EXISTENCE and _copies.is_new(real)
    return _copies.open(real, mode) if is_own else path


def _begins_copy(mode: str) -> bool:
    return not set(mode) <= set("rbt") and (_is_training or "a" in mode and _is_for_one_process())


def _open_on_rank_0(
    copies: FileCopies, open_file: Function, file: Any, mode: str = "r", *args: Any, **kwargs: Any
) -> Any:
    if not (_has_ended or copies.is_busy) and _begins_copy(mode) and (real := copies.followed(file)):
        copies.record_length(real, mode)
    return open_file(file, mode, *args, **kwargs)


def _redirecting(position: int, keyword: str, mode: str) -> Function:
    def call(function: Function, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("dir_fd") is None and len(args) > position:
            args = (*args[:position], _resolve(args[position], mode), *args[position + 1 :])
        elif kwargs.get("dir_fd") is None and keyword in kwargs:
            kwargs[keyword] = _resolve(kwargs[keyword], mode)
        return function(*args, **kwargs)

    return call


def _open(open_file: Function, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    if kwargs.get("opener") is not None:
        return open_file(file, mode, *args, **kwargs)
    opened = open_file(path := _resolve(file, mode), mode, *args, **kwargs)
    if not _is_training and path is file and opened.writable():
        if _copies is not None and (real := _copies.followed(file)) is not None:
            _open_files[opened] = real
    return opened


def _open_hdf5(create: Function, file: Any, name: Any, mode: str = "r", *args: Any, **kwargs: Any) -> None:
    create(file, _resolve(name, mode), mode, *args, **kwargs)


def _open_events(create: Function, writer: Any, logdir: Any, *args: Any, **kwargs: Any) -> None:
    """TensorBoard names a file after its process, and creates it before the training."""
    if _copies is not None and _is_for_one_process() and (real := _copies.followed(logdir)) is not None:
        logdir = os.path.dirname(_copies.open(f"{real}/events", "w"))
    create(writer, logdir, *args, **kwargs)


def _while_training(paths: int, replacement: Function) -> Function:
    """Returns a handler for a function whose first arguments are paths, of which it changes the last."""

    def call(function: Function, *args: Any, **kwargs: Any) -> Any:
        has_descriptor = any(name.endswith("dir_fd") and value is not None for name, value in kwargs.items())
        if _copies is not None and not (_copies.is_busy or _has_ended or has_descriptor or len(args) < paths):
            if _copies.followed(args[paths - 1]) is not None:
                reals = [os.path.abspath(os.fsdecode(path)) for path in args[:paths]]
                if _is_training or _copies.has(reals[0]):
                    return replacement(*reals)
        return function(*args, **kwargs)

    return call


class _Entries:
    """Like the result of `os.scandir`."""

    def __init__(self, entries: list[os.DirEntry[str]]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[os.DirEntry[str]]:
        return self

    def __next__(self) -> os.DirEntry[str]:
        return next(self._entries)

    def __enter__(self) -> "_Entries":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def close(self) -> None:
        pass


def _own_entries(path: Any) -> list[os.DirEntry[str]] | None:
    if _copies is None or _copies.is_busy or _has_ended or not isinstance(path, str | os.PathLike):
        return None
    return _copies.entries(os.fspath(path))


def _scan(scan: Function, path: Any = ".") -> Any:
    return scan(path) if (entries := _own_entries(path)) is None else _Entries(entries)


def _list(list_names: Function, path: Any = ".") -> Any:
    return list_names(path) if (entries := _own_entries(path)) is None else [entry.name for entry in entries]


def _make_directory(
    copies: FileCopies, started: float, made: set[str], make: Function, path: Any, *args: Any, **kwargs: Any
) -> None:
    """Directories are shared, so another worker may have been first to create one."""
    real = None if copies.is_busy or kwargs.get("dir_fd") is not None else copies.followed(path)
    try:
        make(path, *args, **kwargs)
    except FileExistsError:
        if real is None or real in made or not os.path.isdir(real) or os.stat(real).st_mtime < started:
            raise
        if not _is_for_one_process():
            raise
    if real is not None:
        made.add(real)
        copies.on_directory(real)


def _clean_up(copies: FileCopies, process: int) -> None:
    if os.getpid() == process and _exit.failure is None:
        end()
        with contextlib.suppress(OSError):
            copies.clear()
