"""Saves what one worker needs to continue after a restart, in modes where the others train on meanwhile."""

import contextlib
import os
import re
import struct
import time
from pathlib import Path
from typing import Any

from .._runtime._launcher import Launcher
from .._state import _tree
from .._state._files import write_atomically
from .._state._progress import Position

# One record for each step of the run, because the run can roll back to any of them. It is the position after
# the push for that step, or zeros if there was none.
_POSITION = struct.Struct(f"<{len(Position._fields)}q")
# The same for plan format 3: the number of batches and of optimizer steps.
_BOOKMARK = struct.Struct("<QQ")
# A snapshot is due when it takes this fraction of the time since the last one.
_SNAPSHOT_TIME_FRACTION = 0.02


class LocalState:
    """A worker's files in the run directory. A full disk does not stop training."""

    def __init__(self, launcher: Launcher) -> None:
        self._directory, self._rank = launcher.directory, launcher.rank
        self._name = f"worker-{launcher.rank}-of-{launcher.size}"
        self._positions = self._directory / f"{self._name}.positions"
        self._file: int | None = None
        self._snapshot_due = 0.0

    def save_position(self, step: int, position: Position | None) -> None:
        """Records where the script continues if its push for this step counts."""
        if position is not None:
            with contextlib.suppress(OSError):
                if self._file is None:
                    self._file = os.open(self._positions, os.O_RDWR | os.O_CREAT, 0o644)
                os.pwrite(self._file, _POSITION.pack(*position), step * _POSITION.size)

    def load_position(self, step: int, has_common_steps: bool) -> Position | None:
        """Returns the position after this many steps, and forgets the later ones.

        A worker that missed steps, or is new, takes the position of another one whose files it can see.
        """
        with contextlib.suppress(OSError):
            os.truncate(self._positions, min(self._positions.stat().st_size, step * _POSITION.size))
        others = sorted(self._directory.glob("worker-*.positions"), key=lambda path: -path.stat().st_mtime)
        if self._positions in others:
            files = [self._positions, *others] if has_common_steps else [self._positions]
        else:
            is_resized = any(not path.stem.endswith(self._name.partition("-of")[2]) for path in others)
            files = others if has_common_steps or is_resized else []
            # A new worker has no steps of its own to count.
            step = step if has_common_steps or step else 1 << 62
        records = [record for file in files if (record := _last_record(file, _POSITION, step))]
        return Position(*max(records, key=lambda record: record[0])[1]) if records else None

    def load_own_position(self, step: int) -> Position | None:
        """Returns the position of this worker's last push among this many steps."""
        record = _last_record(self._positions, _POSITION, step)
        return None if record is None else Position(*record[1])

    def load_bookmark(self, step: int) -> tuple[int, int] | None:
        """Returns the batches and optimizer steps that a run of plan format 3 had after this many steps."""
        record = _last_record(self._directory / f"{self._name}.bookmark", _BOOKMARK, step)
        if record is None:
            return None
        # Steps that the run took without this worker count as completed.
        batches, steps = (count * step // (record[0] + 1) for count in record[1])
        return batches, steps

    @property
    def released_optimizer_file(self) -> Path:
        """Where a run of plan format 3 saved the state of a PyTorch optimizer."""
        return self._directory / f"worker-{self._rank}.npz"

    @property
    def is_snapshot_due(self) -> bool:
        """Whether enough time has passed since the last snapshot."""
        return time.monotonic() >= self._snapshot_due

    def save_snapshot(self, state: dict[str, Any], position: Position, is_pending: bool) -> None:
        """Saves the state of the optimizer and everything else that is too large to save with each push.

        A pending snapshot is valid only once the next step has been pushed, and replaces the last one then.
        """
        began = time.monotonic()
        self.settle_pending_snapshot(position)
        pending = self._directory / f"worker-{self._rank}.pending-{position.training}-{position.steps}"
        with contextlib.suppress(OSError):
            path = pending if is_pending else self._snapshot_file(self._rank)
            write_atomically(path, _tree.serialize(state).pieces, is_durable=False)
        now = time.monotonic()
        self._snapshot_due = now + (now - began) / _SNAPSHOT_TIME_FRACTION

    def settle_pending_snapshot(self, pushed: Position | None) -> bool:
        """Adopts a pending snapshot if this position is in a later step, and returns whether it did."""
        for path in self._directory.glob(f"worker-{self._rank}.pending-*"):
            # An interrupted write leaves a file with another suffix.
            taken = re.fullmatch(r"\.pending-(\d+)-(\d+)", path.suffix)
            with contextlib.suppress(OSError):
                if taken and pushed and (int(taken[1]), int(taken[2])) < (pushed.training, pushed.steps):
                    path.replace(self._snapshot_file(self._rank))
                    return True
                path.unlink()
        return False

    def _snapshot_file(self, rank: int) -> Path:
        return self._directory / f"worker-{rank}.state"

    def load_snapshot(self, may_borrow: bool) -> dict[str, Any]:
        """Returns this worker's snapshot, or else rank 0's if `may_borrow`, or else an empty dict."""
        for rank in [self._rank, 0] if may_borrow else [self._rank]:
            with contextlib.suppress(OSError, ValueError):
                state: dict[str, Any] = _tree.loads(self._snapshot_file(rank).read_bytes())
                return state
        return {}


def _last_record(path: Path, layout: struct.Struct, count: int) -> tuple[int, tuple[int, ...]] | None:
    """Returns the index and the contents of the last nonzero record among the first `count`."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        for index in reversed(range(min(count, path.stat().st_size // layout.size))):
            file.seek(index * layout.size)
            if any(record := layout.unpack(file.read(layout.size))):
                return index, record
    return None
