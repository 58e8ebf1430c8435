"""Tells the other workers what the real files were like before a first worker changed them.

A journal is a file with a line of JSON for each event. Its writer adds a line before it changes an entry, so
a reader that finds no line *after* it has used the real entry has used the unchanged one.
"""

import contextlib
import json
import os
import shutil
import socket
import stat
import time
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ._paths import Access, SharedPaths, status_of, write_placeholder

# Only files of up to this size are preserved, and only up to this total.
_FILE_BYTES_MAX, _TOTAL_BYTES_MAX = 16 << 20, 64 << 20
_JOURNAL = "journal"


class Record(NamedTuple):
    """An entry as it was."""

    # A stand-in with the same type and metadata, or None if the entry did not exist.
    saved: str | None
    # Whether the stand-in of a file also has its content.
    has_content: bool


class Outcome(NamedTuple):
    """The result of a command, with the output that the script has captured."""

    status: int
    stdout: str | bytes | None = None
    stderr: str | bytes | None = None
    # The entries that it has changed among those that its words name, and whether it has created each.
    changes: Mapping[str, bool] = {}


class Recorder:
    """The `Files` of a worker that changes the real ones."""

    def __init__(self, directory: Path, rank: int, shared: SharedPaths) -> None:
        self._directory, self._shared = directory / f"worker-{rank}.files", shared
        # The script's files, and the output of its commands, may be private.
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        self._journal = os.open(self._directory / _JOURNAL, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        self._room = min(_TOTAL_BYTES_MAX, shutil.disk_usage(directory).free // 8)
        self._recorded: set[str] = set()
        self._is_in_setup = True
        self._write(event="start", rank=rank, node=socket.gethostname(), time=time.time())

    def end_setup(self, draws: int | None = None) -> None:
        """Lets the others continue from the files as they are now. `draws` is a hash of the generators."""
        if self._is_in_setup:
            self._is_in_setup, self._recorded = False, set()
            self._write(event="ready", draws=draws)

    def record_command(self, name: str, is_running: bool, outcome: Outcome | None) -> None:
        """Adds the beginning or the end of a command. Without an outcome, the others run it themselves."""
        fields = outcome and [list(it) if isinstance(it, bytes) else it for it in outcome]
        self._write(event="run" if is_running else "exit", name=name, outcome=fields)

    def locate(self, path: str, access: Access, follows: bool) -> str:
        if access.changes and (real := _canonical(path, follows)) not in self._shared:
            self._record(real)
            if access is Access.APPEND and self._is_in_setup:
                self._write(event="append", path=real)
        return path

    def locate_move(self, source: str, target: str) -> tuple[str, str]:
        roots = _canonical(source, False), _canonical(target, False)
        below = [""]
        for directory, *names in () if os.path.islink(source) else os.walk(roots[0]):
            below += (f"{directory}/{name}".removeprefix(roots[0]) for group in names for name in group)
        for root in roots:
            for path in below if root not in self._shared else ():
                self._record(root + path)
        return source, target

    def _record(self, path: str) -> None:
        if path not in self._recorded:
            self._recorded.add(path)
            # The script's own call reports a path that is invalid.
            with contextlib.suppress(OSError):
                self._write(event="change", path=path, record=self._preserve(path))

    def _preserve(self, path: str) -> Record:
        if (status := status_of(path)) is None:
            return Record(None, False)
        name = f"{os.getpid()}-{time.monotonic_ns()}"
        saved = str(self._directory / name)
        if stat.S_ISDIR(status.st_mode):
            os.mkdir(saved)
            os.utime(saved, ns=(status.st_atime_ns, status.st_mtime_ns))
        elif stat.S_ISLNK(status.st_mode):
            os.symlink(os.readlink(path), saved)
        elif stat.S_ISREG(status.st_mode) and status.st_size <= min(_FILE_BYTES_MAX, self._room):
            self._room -= status.st_size
            shutil.copy2(path, saved)
        else:
            write_placeholder(saved, status)
            return Record(name, False)
        return Record(name, True)

    def _write(self, **line: Any) -> None:
        os.write(self._journal, json.dumps(line).encode() + b"\n")


def _canonical(path: str, follows: bool) -> str:
    directory, name = os.path.split(path.rstrip("/"))
    if follows or name in ("", ".", ".."):
        return os.path.realpath(path)
    return os.path.join(os.path.realpath(directory), name)


class Journal:
    """What a reader knows of one journal so far."""

    def __init__(self, directory: Path) -> None:
        self.directory, self._file, self._offset = directory, str(directory / _JOURNAL), 0
        self.rank, self.node, self.started, self.is_ready = -1, "", time.time(), False
        self.draws: int | None = None
        # The commands that have begun, and those that have ended.
        self.running: set[str] = set()
        self.outcomes: dict[str, Outcome | None] = {}

    def read(self) -> list[dict[str, Any]]:
        """Returns the new lines. A network file system shows them only to those who open the file again."""
        try:
            descriptor = os.open(self._file, os.O_RDONLY)
        except FileNotFoundError:
            # Its launcher has exited.
            self.is_ready |= self._offset > 0
            self.running.clear()
            return []
        size = os.fstat(descriptor).st_size - self._offset
        text = os.pread(descriptor, size, self._offset) if size > 0 else b""
        os.close(descriptor)
        if not text:
            return []
        text = text[: text.rfind(b"\n") + 1]
        self._offset += len(text)
        lines = list(map(json.loads, text.splitlines()))
        for line in lines:
            if line["event"] == "start":
                self.rank, self.node, self.is_ready = line["rank"], line["node"], False
                self.started, self.running, self.outcomes = min(self.started, line["time"]), set(), {}
            elif line["event"] == "ready":
                self.is_ready, self.draws = True, line["draws"]
            elif line["event"] == "run":
                self.running.add(line["name"])
            elif line["event"] == "exit":
                fields: list[Any] = [
                    bytes(it) if isinstance(it, list) else it for it in line["outcome"] or ()
                ]
                self.outcomes[line["name"]] = Outcome(*fields) if fields else None
            line["is_setup"] = not self.is_ready
        return lines


class Snapshot:
    """The real files as the setup has left them, or with `is_original` as it has found them.

    A file that the setup appends to is a log rather than a download, so it is always the original.
    """

    def __init__(self, directory: Path, rank: int, is_original: bool) -> None:
        self._directory, self._own, self.is_original = directory, f"worker-{rank}.files", is_original
        self._known: set[Path] = set()
        self.journals: list[Journal] = []
        self.records: dict[str, Record] = {}
        # The names in each directory that have a record.
        self.names: dict[str, set[str]] = defaultdict(set)
        self.before_setup: dict[str, Record] = {}
        self.discover()

    def discover(self) -> None:
        """Looks for the journals of rank 0 and of this node."""
        for directory in set(self._directory.glob("worker-*.files")) - self._known:
            journal = Journal(directory)
            if directory.name != self._own and (lines := journal.read()):
                self._known.add(directory)
                if journal.rank == 0 or journal.node == socket.gethostname():
                    self.journals.append(journal)
                    self._add(journal, lines)

    def refresh(self) -> bool:
        """Reads the new records, and returns whether there are any."""
        if not self.journals:
            self.discover()
        count = len(self.records)
        for journal in self.journals:
            self._add(journal, journal.read())
        return len(self.records) > count

    def has_record(self, path: str) -> bool:
        """Whether a first worker has changed, or is about to change, the real entry."""
        self.refresh()
        return os.path.normpath(path) in self.records

    def forget(self) -> None:
        """Continues from the real files as they are now."""
        for known in self.records, self.names, self.before_setup:
            known.clear()

    def _add(self, journal: Journal, lines: list[dict[str, Any]]) -> None:
        for line in lines:
            record = None
            if line["event"] == "change":
                name, has_content = line["record"]
                record = Record(name and str(journal.directory / name), has_content)
                if line["is_setup"] and not self.is_original:
                    self.before_setup.setdefault(line["path"], record)
                    continue
            elif line["event"] == "append":
                record = self.before_setup.get(line["path"])
            if record is not None:
                self.records.setdefault(line["path"], record)
                self.names[os.path.dirname(line["path"])].add(os.path.basename(line["path"]))

    def content_of(self, path: str) -> str:
        """Returns the file to read. If the content was not preserved, that is the real one."""
        record = self.records.get(path)
        return record.saved if record is not None and record.saved and record.has_content else path
