"""The results of `os.scandir` in a worker's view."""

import os
import stat
from collections.abc import Callable, Iterator
from typing import Any


class ViewEntry:
    """Like `os.DirEntry`. `real` is the system's entry, if that is known to have the same type."""

    def __init__(self, name: Any, prefix: Any, absolute: str, real: os.DirEntry[str] | None) -> None:
        self.name, self.path, self._absolute = name, os.path.join(prefix, name), absolute
        self._real = None if real is None or real.is_symlink() else real

    def __fspath__(self) -> Any:
        return self.path

    def __repr__(self) -> str:
        return f"<DirEntry {self.name!r}>"

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        """Returns the entry's metadata."""
        return os.stat(self._absolute, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        """Returns the entry's inode."""
        return self.stat(follow_symlinks=False).st_ino

    def _is(self, kind: Callable[[int], bool], follow_symlinks: bool) -> bool:
        try:
            return kind(self.stat(follow_symlinks=follow_symlinks).st_mode)
        except FileNotFoundError:
            return False

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        """Whether the entry is a directory."""
        return self._is(stat.S_ISDIR, follow_symlinks) if self._real is None else self._real.is_dir()

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        """Whether the entry is a regular file."""
        return self._is(stat.S_ISREG, follow_symlinks) if self._real is None else self._real.is_file()

    def is_symlink(self) -> bool:
        """Whether the entry is a symbolic link."""
        return self._real is None and self._is(stat.S_ISLNK, follow_symlinks=False)

    def is_junction(self) -> bool:
        """Only Windows has junctions."""
        return False


class Entries:
    """Like the iterator that `os.scandir` returns."""

    def __init__(self, entries: Iterator[ViewEntry]) -> None:
        self._entries = entries

    def __iter__(self) -> Iterator[ViewEntry]:
        return self

    def __next__(self) -> ViewEntry:
        return next(self._entries)

    def __enter__(self) -> "Entries":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the iteration."""
        self._entries = iter(())
