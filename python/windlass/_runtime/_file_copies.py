"""One worker's view of the file system: the real files, below the copies that it has written."""

import contextlib
import fcntl
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# Libraries keep what all processes share in the directories that such variables name.
_CACHE_VARIABLES = ("_HOME", "_CACHE", "_CACHE_DIR")
# What libraries create in the temporary directory begins with one of these.
_TEMPORARY_PREFIXES = ("tmp", "torchinductor", "pymp", "windlass", "__autograph")


class FileCopies:
    """The copy of `/a/b` is `worker-RANK.files/a/b` in the run directory. All arguments are absolute."""

    def __init__(self, run: Path, rank: int) -> None:
        self._root = str(run / f"worker-{rank}.files")
        # Rank 0 may be ahead, so it records there how long each file was before it first wrote to it.
        self._lengths = str(run / "worker-0.files")
        self._output, self._temporary = f"{run}/output/", f"{tempfile.gettempdir()}/"
        caches = [path for name, path in os.environ.items() if name.endswith(_CACHE_VARIABLES) and path]
        self._run, self._work = f"{run}/", f"{os.getcwd()}/"
        others = (f"{path.rstrip('/')}/" for path in ["/dev", "/proc", "/sys", sys.prefix, *caches])
        self._others = tuple(path for path in others if not self._work.startswith(path))
        # What this worker has removed, although rank 0 may not have yet.
        self._removed: set[str] = set()
        self._thread = threading.local()

    @property
    def is_busy(self) -> bool:
        """Whether this thread is in one of these methods, which need the real file system."""
        return getattr(self._thread, "is_busy", False)

    @contextlib.contextmanager
    def _busy(self) -> Iterator[None]:
        before, self._thread.is_busy = self.is_busy, True
        try:
            yield
        finally:
            self._thread.is_busy = before

    def followed(self, path: Any) -> str | None:
        """Returns the absolute path, if it may be a result of the script rather than a library's cache."""
        if not isinstance(path, str | os.PathLike):
            return None
        real = os.path.abspath(os.fsdecode(path))
        if real.startswith(self._output):
            return real
        if real.startswith((self._run, *self._others)):
            return None
        own = real.removeprefix(self._work)
        is_temporary = own == real and own.removeprefix(self._temporary).startswith(_TEMPORARY_PREFIXES)
        directory = "/" + os.path.dirname(own)
        return None if is_temporary or "/." in directory or "__pycache__" in directory else real

    def has(self, real: str) -> bool:
        """Whether this worker has written or removed the file."""
        with self._busy():
            return real in self._removed or os.path.isfile(self._root + real)

    def open(self, real: str, mode: str) -> str:
        """Returns the path to open in this mode, and prepares it."""
        copy = self._root + real
        with self._busy():
            if set(mode) <= set("rbt"):
                return copy
            if os.path.exists(real) and not os.path.isfile(real):
                return real
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            if not self.has(real) and mode.strip("bt+") in ("a", "r"):
                with contextlib.suppress(FileNotFoundError):
                    shutil.copyfile(real, copy)
                    # A file whose length is not recorded yet was unchanged while it was copied.
                    length = Path(self._lengths + real).read_text()
                    os.truncate(copy, int(length or 0))
        self._removed.discard(real)
        return copy

    def record_length(self, real: str, mode: str) -> None:
        """Called on rank 0 before it writes to a file. The record is empty if the file is new."""
        record = Path(self._lengths + real)
        with self._busy(), contextlib.suppress(OSError):
            if not record.exists() and ("a" in mode or not os.path.lexists(real)):
                record.parent.mkdir(parents=True, exist_ok=True)
                partial = Path(self._lengths, "partial")
                partial.write_text(str(os.path.getsize(real)) if os.path.lexists(real) else "")
                partial.replace(record)

    def is_new(self, real: str) -> bool:
        """Whether rank 0 has created the file in this run."""
        with self._busy():
            return os.path.isfile(record := self._lengths + real) and not os.path.getsize(record)

    def take_over(self, descriptor: int, real: str) -> None:
        """Makes an open file continue in a copy."""
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
        if (path := self.open(real, "a")) != real:
            copy = os.open(path, flags | os.O_CREAT, 0o666)
            os.lseek(copy, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(copy, descriptor, inheritable=False)
            os.close(copy)

    def on_directory(self, real: str) -> None:
        """Called when the script has created a directory."""
        self._removed.discard(real)

    def remove(self, real: str) -> None:
        """Removes a file or a directory from this worker's view."""
        with self._busy():
            if os.path.isdir(copy := self._root + real):
                shutil.rmtree(copy)
            elif os.path.lexists(copy):
                os.remove(copy)
        self._removed.add(real)

    def rename(self, source: str, target: str) -> None:
        """Renames a file or a directory in this worker's view."""
        self.remove(target)
        with self._busy():
            os.makedirs(os.path.dirname(copy := self._root + target), exist_ok=True)
            if os.path.lexists(self._root + source):
                os.rename(self._root + source, copy)
            elif self.followed(source) is None:
                shutil.move(source, copy)
            else:
                # Rank 0 may have renamed it already.
                with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                    shutil.copyfile(source, copy)
        self._removed.discard(target)
        self._removed.add(source)

    def entries(self, directory: str) -> list[os.DirEntry[str]] | None:
        """Returns what a directory contains, or None if that is the same as for rank 0."""
        real = os.path.abspath(directory)
        with self._busy():
            if (
                not os.path.isdir(self._root + real)
                or real.startswith(self._run)
                and not (f"{real}/".startswith(self._output))
            ):
                return None
            found = {entry.name: entry for entry in os.scandir(self._root + real)}
            with contextlib.suppress(FileNotFoundError):
                found |= {entry.name: entry for entry in os.scandir(directory)}
        return [entry for name, entry in found.items() if os.path.join(real, name) not in self._removed]

    def clear(self) -> None:
        """Deletes all copies."""
        with self._busy():
            shutil.rmtree(self._root)
