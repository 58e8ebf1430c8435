"""One worker's view of the file system: a snapshot of the real files, below the copies that it has changed.

Before a call changes an entry, the view *takes* it: the entry moves into the copies, and the snapshot's no
longer counts. The call itself then runs on the copies, so its results and errors are the system's own.
"""

import contextlib
import errno
import itertools
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import PurePath
from typing import NamedTuple

from ..._state._random import is_in_loader_process
from ._copies import Copies
from ._journal import Snapshot
from ._paths import Access, SharedPaths, belongs_to_library, status_of
from ._turn import Turn

_LINKS_MAX = 40
_SMALL_ENTRIES, _SMALL_BYTES = 10_000, 1 << 28
_WAITING = (Access.LOOK, Access.READ, Access.EDIT, Access.TOUCH, Access.REMOVE)


class Unreachable(OSError):
    """A path does not lead to a directory in which its last name could be."""

    errno: int

    def __init__(self, code: int) -> None:
        super().__init__(code, os.strerror(code))


class Entry(NamedTuple):
    """A name in the view, which need not exist."""

    # The path without links, and the path at which the system has the entry's metadata.
    path: str
    location: str
    status: os.stat_result | None
    # Whether the real file system has a directory here, and at all paths above.
    has_real_directory: bool = False
    is_shared: bool = False

    @property
    def is_directory(self) -> bool:
        """Whether it is a directory, rather than a link to one."""
        return self.status is not None and stat.S_ISDIR(self.status.st_mode)

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file."""
        return self.status is not None and stat.S_ISREG(self.status.st_mode)

    @property
    def is_link(self) -> bool:
        """Whether it is a symbolic link."""
        return self.status is not None and stat.S_ISLNK(self.status.st_mode)


class View:
    """The `Files` of a worker that must not change the real ones."""

    def __init__(self, snapshot: Snapshot, copies: Copies, shared: SharedPaths, turn: Turn) -> None:
        self.snapshot, self.turn, self._copies, self._shared = snapshot, turn, copies, shared
        self._root = Entry("", "/", os.lstat("/"), has_real_directory=True)
        self._taken: set[str] = set()
        self._directories: dict[str, Entry] = {}
        self._process = os.getpid()

    def locate(self, path: str, access: Access, follows: bool) -> str:
        if ".." not in path and path in self._shared:
            if self.turn.may_wait and self._shared.is_cache(path):
                self.turn.wait_unless_old(status_of(path))
            return path
        ending = _ending(path)
        try:
            entry = self.find(path, follows or ending == "/" and not access.changes, access in _WAITING)
        except Unreachable as error:
            return self._copies.failing_with(error.errno)
        if self._is_real(entry, access):
            return entry.path + ending
        if access.changes:
            self._prepare(entry, access)
            return self._copies.root + entry.path + ending
        if access is Access.READ and entry.is_file:
            content = self._copies.content_of if self.is_own(entry) else self.snapshot.content_of
            return content(entry.path) + ending
        return entry.location + ending

    def locate_move(self, source: str, target: str) -> tuple[str, str]:
        try:
            entries = self.find(source, False, waits=True), self.find(target, False)
        except Unreachable as error:
            return self._copies.failing_with(error.errno), self._copies.failing_with(error.errno)
        first = entries[0]
        is_real = first.is_shared or self._is_in_loader(first) or self.turn.has_prepared(first.path)
        if is_real and self._is_real(entries[1], Access.OVERWRITE):
            return entries[0].path, entries[1].path
        old, new = (e.path if e.is_shared else self.take_tree(e, fills=entries[1].is_shared) for e in entries)
        return old + _ending(source), new + _ending(target)

    def find(self, path: str, follows: bool, waits: bool = False) -> Entry:
        """Resolves a path. With `waits`, this first waits for a setup that may be creating the entry."""
        if waits and self.turn.may_wait:
            try:
                entry = self._resolve(path, follows)
            except Unreachable:
                self.turn.wait_unless_old(None)
            else:
                if entry.path not in self._taken:
                    self.turn.wait_unless_old(entry.status)
        return self._resolve(path, follows)

    def _resolve(self, path: str, follows: bool) -> Entry:
        above, pending, links = [self._root], _names(path), 0
        while pending:
            name, parent = pending.pop(), above[-1]
            if not parent.is_directory:
                raise Unreachable(errno.ENOENT if parent.status is None else errno.ENOTDIR)
            if name == ".." and len(above) > 1:
                above.pop()
            if name in (".", ".."):
                continue
            entry = self._on_the_way(parent, name) if pending else self._child(parent, name)
            if not (entry.is_link and (pending or follows)):
                above.append(entry)
            elif (links := links + 1) > _LINKS_MAX:
                raise Unreachable(errno.ELOOP)
            else:
                target = self._link_target(parent, name, entry)
                del above[1 if target.startswith("/") else len(above) :]
                pending += _names(target)
        return above[-1]

    def _on_the_way(self, parent: Entry, name: str) -> Entry:
        """Like `_child`. A dataset's files have the same few directories, which are looked up only once."""
        path = f"{parent.path}/{name}"
        entry = self._directories.get(path)
        is_unchanged = (
            parent.has_real_directory and path not in self._taken and path not in self.snapshot.records
        )
        if entry is None or not is_unchanged:
            entry = self._child(parent, name)
            if entry.has_real_directory and entry.location == path:
                self._directories[path] = entry
        return entry

    def _link_target(self, parent: Entry, name: str, entry: Entry) -> str:
        target = None
        with contextlib.suppress(OSError):
            target = os.readlink(entry.location)
        has_changed = self.snapshot.refresh() or target is None
        return os.readlink(self._child(parent, name).location) if has_changed or target is None else target

    def _child(self, parent: Entry, name: str) -> Entry:
        path = f"{parent.path}/{name}"
        real = status_of(path) if parent.has_real_directory else None
        is_directory = real is not None and stat.S_ISDIR(real.st_mode)
        own = status_of(copy := self._copies.root + path)
        is_library = belongs_to_library(name) or parent.is_shared and parent.path not in self._shared
        if path in self._shared or is_library and parent.has_real_directory and own is None:
            return Entry(path, path, real, is_directory, is_shared=True)
        if path in self._taken or own is not None and not stat.S_ISDIR(own.st_mode):
            return Entry(path, copy, own, is_directory)
        self.snapshot.refresh()
        location, status = path, real
        if (record := self.snapshot.records.get(path)) is not None:
            location, status = record.saved or copy, status_of(record.saved) if record.saved else None
        if status is None or own is not None and not stat.S_ISDIR(status.st_mode):
            location, status = copy, own
        return Entry(path, location, status, is_directory)

    def is_own(self, entry: Entry) -> bool:
        """Whether the entry is among the copies."""
        return entry.status is not None and entry.location == self._copies.root + entry.path

    def is_changed(self, entry: Entry) -> bool:
        """Whether this worker or rank 0 has changed the entry, or anything in it."""
        is_recorded = entry.path in self.snapshot.records or entry.path in self.snapshot.names
        is_copied = entry.path in self._taken or os.path.lexists(self._copies.root + entry.path)
        return not entry.is_shared and (is_recorded or is_copied)

    def hides(self, path: str) -> bool:
        """Whether this worker does not see the real entry, because of what it or rank 0 has changed."""
        is_own = path in self._taken or os.path.lexists(self.copy_path(path))
        return is_own or path in self.snapshot.records or self.has_removed_parent(path)

    def has_removed_parent(self, path: str) -> bool:
        """Whether this worker has removed a directory above the entry."""
        parents = map(str, PurePath(path).parents)
        return any(p in self._taken and not os.path.lexists(self.copy_path(p)) for p in parents)

    def copy_path(self, path: str) -> str:
        """Returns where the copy of an entry would be."""
        return self._copies.root + path

    def take_as_missing(self, path: str) -> None:
        """Hides a real entry that this worker is about to create too."""
        if not self.hides(path):
            self._take(Entry(path, path, None))

    def has_skipped_setup(self) -> bool:
        """Whether a first worker's setup has left a file that this worker has not written too."""
        return any(path not in self._taken and os.path.isfile(path) for path in self.snapshot.before_setup)

    def is_redirected(self, path: str) -> bool:
        """Whether a file or directory exists either for this worker or among the real ones, but not both."""
        if path.startswith(self._copies.root):
            return True
        if os.path.lexists(path) and self.hides(path) and not os.path.lexists(self.copy_path(path)):
            return True
        paths = path, os.path.dirname(path)
        return any(os.path.lexists(self._copies.root + p) and not os.path.lexists(p) for p in paths)

    def _is_in_loader(self, entry: Entry) -> bool:
        """A DataLoader's processes cache different examples on each worker, so all of those are needed."""
        is_loader = os.getpid() != self._process and is_in_loader_process()
        return is_loader and not self.is_own(entry) and os.path.isdir(os.path.dirname(entry.path))

    def _is_real(self, entry: Entry, access: Access) -> bool:
        is_special = entry.status is not None and not (entry.is_file or entry.is_directory or entry.is_link)
        if entry.is_shared or self._is_in_loader(entry):
            return True
        if is_special and not self.is_own(entry):
            return access not in (Access.REMOVE, Access.CREATE)
        is_free = entry.status is None and entry.path not in self._taken
        return access.changes and self.turn.prepares_node(entry.path, access, is_free)

    def _prepare(self, entry: Entry, access: Access) -> None:
        if access is Access.CREATE and entry.status is not None:
            # The first worker has made the same call, so the entry is only in the way because of that.
            is_current = entry.location == entry.path and not self.snapshot.is_original
            is_from_setup = is_current and self.turn.is_in_setup and self.turn.is_new(entry.status)
            if is_from_setup:
                entry = entry._replace(status=None)
            elif entry.is_directory:
                # `makedirs` on a dataset's directory leaves that as it is.
                return os.makedirs(self._copies.root + entry.path, exist_ok=True)
        if access is Access.REMOVE and entry.is_directory:
            # One entry is enough for the system to refuse.
            for name in self.names(entry)[:1]:
                self._take(self._child(entry, name))
        if access in (Access.CREATE, Access.OVERWRITE) and os.getpid() == self._process:
            self._copies.make_room()
        self._take(entry)
        if entry.is_file and access in (Access.OVERWRITE, Access.APPEND, Access.EDIT):
            self._copies.fill(entry.path, with_content=access is not Access.OVERWRITE)

    def _take(self, entry: Entry) -> None:
        copy = self._copies.root + entry.path
        os.makedirs(os.path.dirname(copy), exist_ok=True)
        if entry.status is not None and not os.path.lexists(copy):
            if entry.is_directory:
                os.mkdir(copy)
            elif entry.is_link:
                parent, name = os.path.split(entry.path)
                os.symlink(self._link_target(self._resolve(parent, True), name, entry), copy)
            else:
                self._copies.add_placeholder(entry.path, entry.status, entry.path)
        self._taken.add(entry.path)

    def take_tree(self, entry: Entry, fills: bool = False) -> str:
        """Takes an entry and all below it, and returns its copy. With `fills`, any program can read that."""
        for part in self._walk(entry):
            self._take(part)
            if fills and part.is_file:
                self._copies.fill(part.path)
        return self._copies.root + entry.path

    def is_small(self, entry: Entry) -> bool:
        """Whether it is cheap to take a tree with the content of its files."""
        parts = list(itertools.islice(self._walk(entry), _SMALL_ENTRIES + 1))
        size = sum(part.status.st_size for part in parts if part.status and not self.is_own(part))
        return len(parts) <= _SMALL_ENTRIES and size <= _SMALL_BYTES

    def _walk(self, entry: Entry) -> Iterator[Entry]:
        yield entry
        for name in self.names(entry) if entry.is_directory else ():
            if not (child := self._child(entry, name)).is_shared:
                yield from self._walk(child)

    def real_entries(self, directory: Entry) -> dict[str, os.DirEntry[str] | None]:
        """Lists a directory in the real one's order. An entry that may not be the real one is None."""
        found: dict[str, os.DirEntry[str] | None] = {}
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            if directory.has_real_directory:
                found = {entry.name: entry for entry in os.scandir(directory.path or "/")}
        self.snapshot.refresh()
        changed = set(self.snapshot.names.get(directory.path or "/", ()))
        if os.path.isdir(copy := self._copies.root + directory.path):
            changed.update(os.listdir(copy), (n for n in found if f"{directory.path}/{n}" in self._taken))
        for name in sorted(changed):
            found[name] = None
            if self._child(directory, name).status is None:
                del found[name]
        return found

    def names(self, directory: Entry) -> list[str]:
        """Like `real_entries`, with only the names."""
        return list(self.real_entries(directory))

    def publish(self) -> None:
        """Creates the directories and the files that only this worker has."""
        for directory, _, names in os.walk(self._copies.root):
            real = directory.removeprefix(self._copies.root)
            with contextlib.suppress(OSError):
                if real in self._taken:
                    os.makedirs(real, exist_ok=True)
                for path in (f"{real}/{name}" for name in names):
                    if not os.path.lexists(path):
                        shutil.copy2(self._copies.content_of(path), path, follow_symlinks=False)


def _names(path: str) -> list[str]:
    """Returns the components from the last to the first."""
    return [name for name in reversed(path.split("/")) if name]


def _ending(path: str) -> str:
    """Returns the part of a path that resolving drops, and that the system has its own rules for."""
    return {"": "/", ".": "/.", "..": "/."}.get(path.rpartition("/")[2], "")
