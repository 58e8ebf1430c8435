"""Passes the path arguments of Python's file functions through a worker's `Files`."""

import builtins
import contextlib
import errno
import functools
import io
import os
import shutil
import stat
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from typing import Any

from ._entries import Entries, ViewEntry
from ._patching import Function, patch, rebind_standard_library
from ._paths import Access, Files, SharedPaths
from ._view import Entry, Unreachable, View

# The functions of `os` whose first argument is a path, and whether they follow a final link by default.
_FUNCTIONS = {
    **dict.fromkeys(["stat", "access", "getxattr", "listxattr", "statvfs"], (Access.LOOK, True)),
    **dict.fromkeys(["lstat", "readlink"], (Access.LOOK, False)),
    **dict.fromkeys(["mkdir", "mkfifo", "mknod"], (Access.CREATE, False)),
    **dict.fromkeys(["remove", "unlink", "rmdir"], (Access.REMOVE, False)),
    **dict.fromkeys(["chmod", "chown", "chflags", "utime", "setxattr", "removexattr"], (Access.TOUCH, True)),
    **dict.fromkeys(["lchmod", "lchown"], (Access.TOUCH, False)),
    "truncate": (Access.EDIT, True),
}


class Calls:
    """The replacements of those functions. They use the original ones while `files` is None."""

    def __init__(self, files: Files, shared: SharedPaths) -> None:
        self.files: Files | None = files
        self._shared = shared
        self._thread, self._lock = threading.local(), threading.RLock()
        # The script's working directory, which may exist only in its view.
        self._directory: str | None = None
        # The path and the inode of the directories and copies that the script has opened.
        self._opened: dict[int, tuple[str, int]] = {}
        os.register_at_fork(after_in_child=lambda: setattr(self, "_lock", threading.RLock()))

    def install(self) -> None:
        """Replaces the functions."""
        for name, (access, follows) in _FUNCTIONS.items():
            patch(os, name, functools.partial(self._call, access, follows))
        handlers: dict[str, Function] = {"open": self._open_descriptor, "symlink": self._symlink}
        handlers |= {"link": self._link, "rename": self._rename, "replace": self._rename}
        if isinstance(self.files, View):
            handlers |= {"listdir": self._list, "scandir": self._scan, "makedirs": self._make_directories}
            handlers |= {"chdir": self._change_directory, "getcwd": lambda get: self._directory or get()}
            patch(shutil, "rmtree", self._remove_tree)
        for name, handler in handlers.items():
            patch(os, name, handler)
        patch(builtins, "open", self._open)
        io.open = builtins.open
        rebind_standard_library()

    @property
    def view(self) -> View | None:
        """The worker's view, if it has one that applies to the current call."""
        return self.files if isinstance(self.files, View) and self._is_active else None

    @property
    def _is_active(self) -> bool:
        return self.files is not None and not getattr(self._thread, "is_inside", False)

    @contextlib.contextmanager
    def inside(self) -> Iterator[None]:
        """Within the block, this thread uses the real file system, and no other thread uses `files`."""
        with self._lock:
            before, self._thread.is_inside = getattr(self._thread, "is_inside", False), True
            try:
                yield
            finally:
                self._thread.is_inside = before

    def absolute(self, path: Any, directory: int | None = None) -> str | None:
        """Returns the path that an argument names, or None if the call is to be left alone."""
        if not (self._is_active and isinstance(path, str | bytes | os.PathLike)):
            return None
        if not (text := os.fsdecode(path)) or "\0" in text:
            return None
        if text.startswith("/"):
            return text
        base = os.getcwd() if directory is None else self._path_of(directory)
        return None if base is None else f"{base.rstrip('/')}/{text}"

    def _path_of(self, descriptor: int) -> str | None:
        path, inode = self._opened.get(descriptor, (None, 0))
        with contextlib.suppress(OSError):
            return path if path is not None and os.fstat(descriptor).st_ino == inode else None
        return None

    def locate(self, path: str, access: Access, follows: bool = True) -> str:
        """Like `Files.locate`."""
        with self.inside():
            if access is Access.CREATE and (caller := _calling_tempfile_function()):
                directory, name = os.path.split(path)
                # Until `tempfile` has chosen its directory, it is trying the candidates.
                is_probe = caller == "_get_default_tempdir"
                if is_probe or tempfile.tempdir and directory == os.path.abspath(tempfile.tempdir):
                    self._shared.add_temporary(directory, name)
            return path if self.files is None else self.files.locate(path, access, follows)

    def _run(
        self,
        call: Callable[[str], Any],
        path: str,
        access: Access,
        follows: bool,
        undo: Function | None = None,
    ) -> Any:
        """Repeats a call that has read a real file while rank 0 was changing it."""
        location = self.locate(path, access, follows)
        while not access.changes and isinstance(self.files, View) and path not in self._shared:
            try:
                result = call(location)
            except OSError:
                if location == (location := self.locate(path, access, follows)):
                    raise
                continue
            with self.inside():
                has_news = isinstance(self.files, View) and self.files.snapshot.has_record(location)
            if not has_news or location == (location := self.locate(path, access, follows)):
                return result
            if undo is not None:
                undo(result)
        return call(location)

    def _call(self, access: Access, follows: bool, function: Function, *args: Any, **kwargs: Any) -> Any:
        given = args[0] if args else kwargs.get("path")
        # Importing PyTorch resolves the paths of thousands of modules.
        if access is Access.LOOK and type(given) is str and self._shared.leads_to_system(given):
            return function(*args, **kwargs)
        if (path := self.absolute(given, kwargs.get("dir_fd"))) is None:
            return function(*args, **kwargs)
        kwargs.pop("path", None)
        follows = kwargs.get("follow_symlinks", follows)
        with _naming(given):
            return self._run(
                lambda at: function(_like(given, at), *args[1:], **kwargs), path, access, follows
            )

    def _open_descriptor(self, function: Function, path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        if (absolute := self.absolute(path, kwargs.get("dir_fd"))) is None:
            return int(function(path, flags, *args, **kwargs))
        access = Access.of_flags(flags)
        follows = access is not Access.CREATE and not flags & os.O_NOFOLLOW
        with _naming(path):
            descriptor: int = self._run(
                lambda at: function(at, flags, *args, **kwargs), absolute, access, follows, undo=os.close
            )
        status = os.fstat(descriptor)
        self._opened.pop(descriptor, None)
        if stat.S_ISDIR(status.st_mode) or access.changes and absolute not in self._shared:
            self._opened[descriptor] = absolute, status.st_ino
        return descriptor

    def _open(self, function: Function, file: Any, *args: Any, **kwargs: Any) -> Any:
        """An opener of the script's own calls `os.open` itself."""
        if self._is_active and kwargs.get("opener") is None and len(args) < 7:
            kwargs["opener"] = lambda path, flags: os.open(path, flags, 0o666)
        return function(file, *args, **kwargs)

    def _symlink(self, function: Function, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        if (path := self.absolute(dst, kwargs.get("dir_fd"))) is None:
            return function(src, dst, *args, **kwargs)  # type: ignore[no-any-return]
        with _naming(src, dst):
            function(src, self.locate(path, Access.CREATE, follows=False), *args, **kwargs)

    def _both(self, src: Any, dst: Any, kwargs: dict[str, Any]) -> tuple[str, str] | None:
        source, target = (
            self.absolute(src, kwargs.get("src_dir_fd")),
            self.absolute(dst, kwargs.get("dst_dir_fd")),
        )
        return None if source is None or target is None else (source, target)

    def _link(self, function: Function, src: Any, dst: Any, **kwargs: Any) -> None:
        if (paths := self._both(src, dst, kwargs)) is None:
            return function(src, dst, **kwargs)  # type: ignore[no-any-return]
        with _naming(src, dst):
            follows = kwargs.get("follow_symlinks", False)
            source = self.locate(paths[0], Access.TOUCH, follows)
            # A missing source is reported first.
            with self.inside():
                os.lstat(source)
            target = self.locate(paths[1], Access.CREATE, follows=False)
            if paths[1] in self._shared:
                source = self.locate(paths[0], Access.EDIT, follows)
            self._between(functools.partial(function, **kwargs), shutil.copy2, source, target)

    def _rename(self, function: Function, src: Any, dst: Any, **kwargs: Any) -> None:
        if (paths := self._both(src, dst, kwargs)) is None or (files := self.files) is None:
            return function(src, dst, **kwargs)  # type: ignore[no-any-return]
        with _naming(src, dst):
            with self.inside():
                source, target = files.locate_move(*paths)
            self._between(function, shutil.move, source, target)

    def _between(self, function: Function, emulate: Function, source: str, target: str) -> None:
        try:
            function(source, target)
        except OSError as error:
            # The copies may be on another disk than a shared file.
            if error.errno != errno.EXDEV or self.view is None:
                raise
            with self.inside():
                emulate(source, target)

    def _directory_entry(self, given: Any) -> tuple[View, Entry] | None:
        path = (
            self._path_of(given) if isinstance(given, int) else self.absolute("." if given is None else given)
        )
        if (view := self.view) is None or path is None or ".." not in path and path in self._shared:
            return None
        with _naming(given), self.inside():
            try:
                if (entry := view.find(path, follows=True, waits=True)).is_directory:
                    return view, entry
                code = errno.ENOENT if entry.status is None else errno.ENOTDIR
            except Unreachable as error:
                code = error.errno
            raise OSError(code, os.strerror(code))

    def _list(self, function: Function, path: Any = None) -> list[Any]:
        if (found := self._directory_entry(path)) is None:
            return list(function(path))
        with _naming(path), self.inside():
            return [_like(path, name) for name in found[0].names(found[1])]

    def _scan(self, function: Function, path: Any = None) -> Any:
        if (found := self._directory_entry(path)) is None:
            return function(path)
        view, directory = found
        with _naming(path), self.inside():
            entries = view.real_entries(directory).items()
        prefix = "" if isinstance(path, int) else os.fspath("." if path is None else path)
        return Entries(
            ViewEntry(_like(path, name), prefix, f"{directory.path}/{name}", real) for name, real in entries
        )

    def _make_directories(self, function: Function, *args: Any, **kwargs: Any) -> None:
        with contextlib.nullcontext() if self.view is None else self.view.turn.without_waiting():
            function(*args, **kwargs)

    def _remove_tree(self, function: Function, path: Any, *args: Any, **kwargs: Any) -> None:
        """`rmtree` checks that each directory is the same when it opens it, so all must be copies by then."""
        absolute = self.absolute(path, kwargs.get("dir_fd"))
        if (view := self.view) is not None and absolute is not None and absolute not in self._shared:
            with contextlib.suppress(OSError), self.inside():
                entry = view.find(absolute, follows=False, waits=True)
                if not (entry.is_shared or view.turn.has_prepared(entry.path)):
                    view.take_tree(entry, fills=entry.is_file)
        function(path, *args, **kwargs)

    def _change_directory(self, function: Function, path: Any) -> None:
        if (found := self._directory_entry(path)) is None:
            function(path if self._directory is None else self.absolute(path) or path)
            self._directory = None
            return
        view, entry = found
        with self.inside():
            function((entry.path or "/") if entry.has_real_directory else view.take_tree(entry, fills=True))
        self._directory = entry.path or "/"

    def end(self) -> None:
        """Continues with the real files. Those that only this worker has become real."""
        with self.inside():
            files, self.files = self.files, None
            if not isinstance(files, View):
                return
            files.publish()
            if self._directory is not None:
                directory, self._directory = self._directory, None
                os.chdir(directory)
            for descriptor in list(self._opened):
                if (path := self._path_of(descriptor)) is not None and os.path.isfile(path):
                    real = os.open(path, os.O_RDWR | os.O_APPEND)
                    os.dup2(real, descriptor, inheritable=os.get_inheritable(descriptor))
                    os.close(real)


def _like(given: Any, text: str) -> Any:
    """Functions return bytes for a path in bytes."""
    return os.fsencode(text) if isinstance(given, bytes) else text


@contextlib.contextmanager
def _naming(*paths: Any) -> Iterator[None]:
    """Makes an error name the script's own paths."""
    try:
        yield
    except OSError as error:
        names = [os.fspath(path) if isinstance(path, os.PathLike) else path for path in paths]
        for attribute, name in zip(("filename", "filename2"), names, strict=False):
            setattr(error, attribute, name)
        raise


def _calling_tempfile_function() -> str | None:
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    return frame.f_code.co_name if frame.f_globals.get("__name__") == "tempfile" else None
