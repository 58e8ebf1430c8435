"""Points the commands that a script runs, such as `rm -r out`, at its worker's copies."""

import fnmatch
import functools
import glob
import itertools
import os
import re
import stat
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from .._sources import is_user_file
from ._calls import Calls
from ._patching import Function, patch
from ._paths import status_of
from ._view import View

# A word of a shell command, with the operator that redirects output to it.
_WORD = re.compile(r"""(>\s*["']?)?([^\s"'<>|&;()=`]+)""")
_FILE_NAME = re.compile(r"[\w.-]+\.[A-Za-z]\w*")
# `named_entries` looks at this many entries of a directory tree.
_ENTRIES_MAX = 1000


def install(calls: Calls) -> None:
    """Patches `os.system` and `subprocess`."""
    patch(os, "system", functools.partial(_run, calls, 0, "command"))
    patch(subprocess.Popen, "__init__", functools.partial(_run, calls, 1, "args"))


def _run(calls: Calls, position: int, keyword: str, function: Function, *args: Any, **kwargs: Any) -> Any:
    if calls.view is None or script_line() is None:
        return function(*args, **kwargs)
    command = args[position] if len(args) > position else kwargs.pop(keyword)
    command, directory = _redirect(calls, command, kwargs.get("cwd")) or (command, None)
    if directory is not None:
        kwargs["cwd"] = directory
    return function(*args[:position], command, *args[position + 1 :], **kwargs)


def named_entries(command: Any, directory: str) -> dict[str, Any]:
    """Returns the state of the real entries that a command's words name, and of what is in them."""
    arguments = command if isinstance(command, list | tuple) else [command]
    words = {found[2] for argument in arguments for found in _WORD.finditer(os.fsdecode(argument))}
    roots = {
        os.path.normpath(path)
        for word in words
        for path in glob.glob(os.path.join(glob.escape(directory), word))
    }
    inside = {root for root in roots if not f"{directory}/".startswith(f"{root.rstrip('/')}/")}
    return {path: _state(path) for root in inside for path in itertools.islice(_walk(root), _ENTRIES_MAX)}


def _walk(root: str) -> Iterator[str]:
    yield root
    for directory, *names in () if os.path.islink(root) else os.walk(root):
        yield from (f"{directory}/{name}" for group in names for name in group)


def _state(path: str) -> Any:
    status = status_of(path)
    return status and (stat.S_ISDIR(status.st_mode) or (status.st_ino, status.st_size, status.st_ctime_ns))


def _redirect(calls: Calls, command: Any, directory: Any) -> tuple[Any, Any] | None:
    """Returns a command and its directory with the paths of the copies, if they name any."""
    view, absolute = calls.view, os.path.normpath(calls.absolute(directory or ".") or "/")
    assert view is not None
    with calls.inside():
        view.turn.wait()
        rewriter = _Rewriter(view, absolute)
        if isinstance(command, str):
            command = _WORD.sub(lambda it: (it[1] or "") + rewriter.word(it[2], bool(it[1])), command)
        elif isinstance(command, list | tuple):
            command = [rewriter.argument(os.fsdecode(word)) for word in command]
        if directory is not None and not os.path.isdir(absolute):
            return command, view.take_tree(view.find(absolute, follows=True), fills=True)
    return (command, directory) if rewriter.has_replaced else None


def script_line() -> tuple[str, int] | None:
    """Returns the file and the line that run the current command, unless a library does."""
    frame = sys._getframe()
    while frame.f_back is not None and (
        frame.f_globals.get("__package__") == __package__
        or frame.f_globals["__name__"] in ("os", "subprocess")
    ):
        frame = frame.f_back
    return (frame.f_code.co_filename, frame.f_lineno) if is_user_file(frame.f_code.co_filename) else None


class _Rewriter:
    """Replaces the words of one command that name results of the script."""

    def __init__(self, view: View, directory: str) -> None:
        self._view, self._directory = view, directory
        # Whether an earlier word was replaced, so that a new name is likely to be the command's output.
        self._has_input = False
        self._follows_cd = self._removes = self.has_replaced = False

    def argument(self, text: str) -> str:
        """Like `word`, for an argument that may have the form `--name=value`."""
        name, equals, value = text.partition("=") if text.startswith("-") else ("", "", text)
        return name + equals + self.word(value, False)

    def word(self, text: str, is_output: bool) -> str:
        """Returns the path of the copy if the word names one, and otherwise the word."""
        path = os.path.normpath(os.path.join(self._directory, text))
        replaced = self._replace(text, path, is_output)
        self.has_replaced |= replaced != text
        if self._follows_cd:
            self._directory, self._has_input = path, False
        self._removes |= text in ("rm", "mv")
        self._follows_cd = text in ("cd", "pushd")
        return replaced

    def _replace(self, text: str, path: str, is_output: bool) -> str:
        is_above = f"{self._directory}/".startswith(f"{path.rstrip('/')}/")
        if not text or text.startswith(("-", "$", "~")) or is_above:
            return text
        try:
            copy = self._copy_of(path, is_output or self._has_input and bool(_FILE_NAME.fullmatch(text)))
        except (OSError, ValueError):
            return text
        self._has_input |= copy is not None
        return text if copy is None else copy + "/" * text.endswith("/")

    def _copy_of(self, path: str, is_output: bool) -> str | None:
        view = self._view
        if view.has_removed_parent(path):
            return view.copy_path(path)
        parent, entry = view.find(os.path.dirname(path), follows=True), view.find(path, follows=False)
        entries = [entry]
        if glob.has_magic(name := os.path.basename(path)):
            names = fnmatch.filter(view.names(parent), name)
            entries += (view.find(f"{parent.path}/{name}", follows=False) for name in names)
        is_in_results = entry.status is None and parent.path != self._directory and view.is_changed(parent)
        is_changed = any(view.is_changed(e) or e.status and view.turn.is_new(e.status) for e in entries)
        if entry.is_shared or not (is_changed or is_in_results or is_output and entry.status is None):
            return None
        is_small = all(map(view.is_small, entries))
        # A command that only reads a large tree, such as a dataset, reads the real one.
        if not (is_small or self._removes):
            return None
        return [view.take_tree(each, fills=is_small) for each in entries][0]
