"""Holds a worker back from files that the first worker of its node may still be preparing.

A worker waits only when it looks for something that is missing or new, such as a download. Until then, it
imports its libraries at the same time as the first worker, and may find that the script knows about ranks.
"""

import contextlib
import math
import os
import socket
import sys
import time
from collections.abc import Iterator

from .._hello import Hello
from .._sources import is_user_file
from ._journal import Journal, Recorder, Snapshot
from ._paths import Access, is_on_network

_POLL_SECONDS = 0.01
# Under `windlass join`, the first worker may have another run directory, and its journal then never appears.
_JOURNAL_SECONDS = 5
# A script that has imported one of these is about to open a process group, in which it waits anyway.
_TRAINERS = ("lightning", "pytorch_lightning", "transformers.trainer")


class Turn:
    """The setup of a worker other than rank 0."""

    def __init__(self, hello: Hello, snapshot: Snapshot, recorder: Recorder | None) -> None:
        """There is a `recorder` if this is the first worker of its node."""
        self._hello, self._snapshot, self._recorder = hello, snapshot, recorder
        self._started, self._work = time.time(), f"{os.getcwd()}/"
        self.is_in_setup = self.may_wait = True
        self.has_waited = False
        # What this worker has created for its node.
        self._prepared: set[str] = set()

    def end(self) -> None:
        """Called when the script's setup is over. The snapshot changes until the first worker's is too."""
        self.wait()
        self.is_in_setup = False

    @contextlib.contextmanager
    def without_waiting(self) -> Iterator[None]:
        """Within the block, a missing entry is not a download."""
        before, self.may_wait = self.may_wait, False
        try:
            yield
        finally:
            self.may_wait = before

    def is_new(self, status: os.stat_result) -> bool:
        """Whether an entry has changed since the first worker started."""
        return status.st_ctime >= min((it.started for it in self._snapshot.journals), default=math.inf)

    def wait_unless_old(self, status: os.stat_result | None) -> None:
        """Waits for the first worker's setup, unless this entry was there before it."""
        self._snapshot.refresh()
        may_be_prepared = sys.modules.keys().isdisjoint(_TRAINERS) if status is None else self.is_new(status)
        if may_be_prepared and not _is_importing_library():
            self.wait()

    def wait(self) -> None:
        """Waits for the first worker's setup."""
        if self.may_wait:
            while not self._is_ready():
                time.sleep(_POLL_SECONDS)
            self.may_wait, self.has_waited = False, True

    def _is_ready(self) -> bool:
        self._snapshot.discover()
        self._snapshot.refresh()
        journals = self._snapshot.journals
        is_missing = self._recorder is None and socket.gethostname() not in (it.node for it in journals)
        is_late = self._hello.journal_directory is not None and time.time() > self._started + _JOURNAL_SECONDS
        is_expected = is_missing and not is_late
        return not is_expected and all(journal.is_ready for journal in journals)

    def first_of_node(self) -> Journal | None:
        """Returns the journal of this node's first worker, unless that is this one."""
        node, rank = socket.gethostname(), self._hello.rank
        earlier = (it for it in self._snapshot.journals if it.node == node and it.rank < rank)
        return min(earlier, key=lambda it: it.rank, default=None)

    def prepares_node(self, path: str, access: Access, is_free: bool) -> bool:
        """Whether a change is real, because it adds to a disk that this node's workers share only.

        `is_free` is whether the entry does not exist, and has not been removed.
        """
        if self._recorder is None or not self.is_in_setup:
            return False
        parent = os.path.dirname(path)
        is_new = is_free and access is not Access.APPEND and os.path.isdir(parent)
        if path not in self._prepared and not (is_new and (parent in self._prepared or self._is_own(parent))):
            return False
        self._prepared.add(path)
        self._recorder.locate(path, access, follows=False)
        return True

    def has_prepared(self, path: str) -> bool:
        """Whether `prepares_node` has let this worker create the entry, and it is still in its setup."""
        return self.is_in_setup and path in self._prepared

    def _is_own(self, directory: str) -> bool:
        if self._hello.journal_directory is None:
            # Each of `--hosts` has a copy of the working directory.
            return f"{directory}/".startswith(self._work) or not is_on_network(directory)
        self._snapshot.discover()
        for journal in self._snapshot.journals:
            is_with_run = os.stat(directory).st_dev == os.stat(self._hello.directory).st_dev
            if is_with_run or journal.node == socket.gethostname():
                return False
        return not is_on_network(directory)


def _is_importing_library() -> bool:
    frame = sys._getframe()
    while (frame := frame.f_back) is not None:  # type: ignore[assignment]
        if frame.f_code.co_name == "<module>":
            return not is_user_file(frame.f_code.co_filename)
    return False
