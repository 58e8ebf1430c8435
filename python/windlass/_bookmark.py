"""Notes how far a script had come at each push, so that it goes on from there when it is started again."""

import contextlib
import os
import struct

from ._launcher import launcher

# The batches and optimizer steps so far. The record of each step of the run has its own place in the file,
# since the run may go back to any.
_RECORD = struct.Struct("<QQ")


class Bookmark:
    """The batches and optimizer steps that this worker has done, in all its lives."""

    def __init__(self, step: int) -> None:
        found = launcher()
        assert found is not None
        # Without a record, each optimizer step is taken to have had one batch.
        self.batches = self.steps = step * (found.every_steps or 1)
        self._path = found.directory / f"worker-{found.rank}-of-{found.size}.bookmark"
        self._file: int | None = None
        with contextlib.suppress(OSError):
            self._file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644)
            os.ftruncate(self._file, step * _RECORD.size)
            for last in reversed(range(step)):
                record = _RECORD.unpack(os.pread(self._file, _RECORD.size, last * _RECORD.size))
                if any(record):
                    # Steps that the others have made without this worker count as done.
                    self.batches, self.steps = (count * step // (last + 1) for count in record)
                    break

    def keep(self, step: int) -> None:
        """Notes the counts, before the push for this step. The training goes on if the disk is full."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                os.pwrite(self._file, _RECORD.pack(self.batches, self.steps), step * _RECORD.size)

    def forget(self) -> None:
        """Removes the file."""
        self._path.unlink(missing_ok=True)
