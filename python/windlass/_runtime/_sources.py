"""Finds the user's own source files, to tell when one has been edited or differs between nodes."""

import atexit
import functools
import inspect
import os
import sys
import sysconfig
import time
from collections.abc import Iterator
from types import FrameType

# The environment variable that names the file which collects the paths. Only `windlass compare` sets it.
_FILE_VARIABLE = "WINDLASS_MODULES_FILE"

_modules_seen = 0
# When the script began to import each module, in microseconds since 1970.
_import_times: dict[str, int] = {}


class _ImportClock:
    """An import hook that finds nothing. A module that is written before its import has not been edited."""

    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        _import_times.setdefault(name, time.time_ns() // 1000)


if _FILE_VARIABLE in os.environ:
    sys.meta_path.insert(0, _ImportClock)


@atexit.register
def record_user_modules() -> None:
    """Appends the user's modules to the launcher's list, if any module was imported since the last call."""
    global _modules_seen
    path = os.environ.get(_FILE_VARIABLE)
    # The file is gone if the launcher has exited.
    if path is None or len(sys.modules) == _modules_seen or not os.path.exists(path):
        return
    _modules_seen = len(sys.modules)
    # A single unbuffered write keeps the lines of different processes apart.
    with open(path, "ab", buffering=0) as file:
        lines = (f"{_import_times.get(name, 0)} {source}\n" for source, name in user_modules().items())
        file.write("".join(lines).encode())


@functools.cache
def is_user_file(path: str) -> bool:
    """Whether a source file is outside the standard library and the installed packages."""
    libraries = (sysconfig.get_path("stdlib") + os.sep, os.path.dirname(os.path.dirname(__file__)) + os.sep)
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.split(os.sep))
    return not (is_installed or path.startswith((*libraries, "<frozen ")))


def user_frames() -> Iterator[FrameType]:
    """Yields the frames of the user's own code on this thread's stack, from the innermost."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if is_user_file(frame.f_code.co_filename):
            yield frame
        frame = frame.f_back


def user_modules() -> dict[str, str]:
    """Returns the name of each loaded module by path, except the standard library and installed packages."""
    names: dict[str, str] = {}
    for name, module in list(sys.modules.items()):
        # This bypasses __getattr__ and __getattribute__, which lazy modules use to import their contents.
        file = inspect.getattr_static(module, "__file__", None)
        if isinstance(file, str):
            names.setdefault(os.path.abspath(file), name)
    return {
        path: name
        for path, name in sorted(names.items())
        if is_user_file(path)
        # A path must fit on one line of UTF-8, and some modules have a made-up __file__.
        and path.isprintable()
        and os.path.isfile(path)
    }
