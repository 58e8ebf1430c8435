"""Stores what a worker has written instead of the real files, in bounded space."""

import contextlib
import errno
import os
import shutil
import stat
import time
from pathlib import Path

from ._journal import Snapshot
from ._paths import status_of, write_placeholder

# Beyond this total, the oldest copies make way for the files of rank 0 with the same names.
_BYTES_MAX = 1 << 30
# Smaller copies are always retained.
_FILE_BYTES_MIN = 64 << 10
# Looking for copies to drop takes at most this fraction of the time.
_SEARCH_FRACTION = 0.05
# The origin of a dropped copy, whose content is that of the real file with its current name.
_DROPPED = "dropped"


class Copies:
    """A tree in which the copy of `/a/b` is `root + "/a/b"`.

    A *placeholder* in it has a file's metadata, but takes no space. A second link to it, named after its
    inode, lies next to the path that its content comes from, so that it can be renamed like any other file.
    """

    def __init__(self, directory: Path, snapshot: Snapshot, workers: int) -> None:
        """`workers` is the number of those that share the disk."""
        shutil.rmtree(directory, ignore_errors=True)
        self._origins = directory / "origins"
        self._origins.mkdir(parents=True)
        (directory / "tree").mkdir()
        (directory / str(errno.ENOTDIR)).touch()
        (directory / str(errno.ELOOP)).symlink_to(str(errno.ELOOP))
        self.root = os.path.realpath(directory / "tree")
        self._snapshot, self._workers = snapshot, workers
        self._next_search = 0.0

    def failing_with(self, code: int) -> str:
        """Returns a path on which any call fails with ENOENT, ENOTDIR or ELOOP."""
        return str(self._origins.with_name(str(code)) / "entry")

    def add_placeholder(self, path: str, like: os.stat_result, origin: str) -> None:
        """Replaces a copy with a placeholder for the snapshot's file `origin`."""
        pin = str(self._origins / f"new-{os.getpid()}")
        write_placeholder(pin, like)
        inode = os.lstat(pin).st_ino
        os.symlink(origin, self._origins / f"{inode}.origin")
        os.link(pin, self._origins / str(inode))
        os.replace(pin, self.root + path)

    def _origin(self, status: os.stat_result) -> str | None:
        if status.st_nlink > 1 and stat.S_ISREG(status.st_mode):
            with contextlib.suppress(FileNotFoundError):
                return os.readlink(self._origins / f"{status.st_ino}.origin")
        return None

    def content_of(self, path: str) -> str:
        """Returns the file that has a copy's content."""
        if (origin := self._origin(os.lstat(self.root + path))) is None:
            return self.root + path
        return path if origin == _DROPPED else self._snapshot.content_of(origin)

    def fill(self, path: str, with_content: bool = True) -> None:
        """Turns a placeholder into an ordinary file."""
        status = os.lstat(copy := self.root + path)
        if self._origin(status) is None:
            return
        source = ""
        os.chmod(copy, 0o600)
        # Rank 0 may change the real file while it is being copied.
        while with_content and source != (source := self.content_of(path)):
            try:
                shutil.copyfile(source, copy)
            except FileNotFoundError:
                if not self._snapshot.refresh():
                    raise
            self._snapshot.refresh()
        os.chmod(copy, stat.S_IMODE(status.st_mode))
        os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))
        os.remove(self._origins / f"{status.st_ino}.origin")
        os.remove(self._origins / str(status.st_ino))

    def make_room(self) -> None:
        """Drops the oldest copies that exceed the limits. Call this before a file is written."""
        if time.monotonic() < self._next_search:
            return
        began = time.thread_time()
        files = sorted(self._large_files(), key=lambda file: file[1].st_mtime_ns)
        self._next_search = time.monotonic() + (time.thread_time() - began) / _SEARCH_FRACTION
        total = sum(status.st_size for _, status in files)
        share = (shutil.disk_usage(self.root).free + total) // self._workers
        # A copy that rank 0 has no counterpart of is lost when it is dropped, so that is the last resort.
        for limit, needs_counterpart in (min(_BYTES_MAX, share // 4), True), (share // 2, False):
            in_use = _open_inodes() if total > limit else set()
            for path, status in list(files):
                if total <= limit:
                    break
                if status.st_ino not in in_use and not (needs_counterpart and self._differs(path, status)):
                    self.add_placeholder(path, status, _DROPPED)
                    files.remove((path, status))
                    total -= status.st_size

    def _large_files(self) -> list[tuple[str, os.stat_result]]:
        paths = (f"{directory}/{name}" for directory, _, names in os.walk(self.root) for name in names)
        found = ((path.removeprefix(self.root), os.lstat(path)) for path in paths)
        return [(path, s) for path, s in found if s.st_size >= _FILE_BYTES_MIN and s.st_nlink == 1]

    def _differs(self, path: str, status: os.stat_result) -> bool:
        """Whether rank 0 has not written a file of this name and size."""
        is_written = path in self._snapshot.records or path in self._snapshot.before_setup
        return not is_written or (real := status_of(path)) is None or real.st_size != status.st_size


def _open_inodes() -> set[int]:
    inodes = set()
    for descriptor in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):
            inodes.add(os.fstat(int(descriptor)).st_ino)
    return inodes
