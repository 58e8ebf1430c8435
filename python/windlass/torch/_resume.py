"""Saves the local state that a worker needs to continue after a restart or resume."""

import contextlib
import os
import struct
import time
from typing import Any

import numpy as np
import torch

from .._launcher import Launcher

# The number of batches and optimizer steps so far. The file has one record for each step of the run, because
# the run can roll back to any of them.
_RECORD = struct.Struct("<QQ")

_SNAPSHOT_INTERVAL_SECONDS = 30.0


class DataCursor:
    """The number of batches and optimizer steps that this worker has completed, across restarts."""

    def __init__(self, connection: Launcher, step: int) -> None:
        # Without a record, assume one batch per optimizer step.
        self.batches = self.steps = step * (connection.sync_every_steps or 1)
        self._path = connection.directory / f"worker-{connection.rank}-of-{connection.size}.bookmark"
        self._file: int | None = None
        with contextlib.suppress(OSError):
            self._file = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644)
            os.ftruncate(self._file, step * _RECORD.size)
            for last in reversed(range(step)):
                record = _RECORD.unpack(os.pread(self._file, _RECORD.size, last * _RECORD.size))
                if any(record):
                    # Steps that the run took without this worker count as completed.
                    self.batches, self.steps = (count * step // (last + 1) for count in record)
                    break

    def save(self, step: int) -> None:
        """Records the counts before the push for `step`. A full disk does not stop training."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                os.pwrite(self._file, _RECORD.pack(self.batches, self.steps), step * _RECORD.size)

    def delete(self) -> None:
        """Deletes the file."""
        self._path.unlink(missing_ok=True)


class OptimizerSnapshot:
    """A periodically saved copy of a local optimizer's state, which is restored after a restart."""

    def __init__(self, connection: Launcher, optimizer: torch.optim.Optimizer, step: int) -> None:
        self._optimizer = optimizer
        self._path = connection.directory / f"worker-{connection.rank}.npz"
        self._last_saved = time.monotonic()
        if step and self._path.exists():
            self._restore()

    def _restore(self) -> None:
        state: dict[int, dict[str, Any]] = {}
        with np.load(self._path, allow_pickle=False) as arrays:
            for key, array in arrays.items():
                index, _, name = key.partition(" ")
                state.setdefault(int(index), {})[name] = torch.from_numpy(array.copy())
        groups = self._optimizer.state_dict()["param_groups"]
        self._optimizer.load_state_dict({"state": state, "param_groups": groups})

    def save_if_due(self) -> None:
        """Saves the state, unless the last snapshot is recent."""
        if time.monotonic() - self._last_saved < _SNAPSHOT_INTERVAL_SECONDS:
            return
        arrays = {
            f"{index} {name}": torch.as_tensor(value).detach().cpu().float().numpy()
            for index, values in self._optimizer.state_dict()["state"].items()
            for name, value in values.items()
            if value is not None
        }
        # A full disk does not stop training. A restarted worker then has older or fresh optimizer state.
        with contextlib.suppress(OSError):
            temporary = self._path.with_suffix(".part")
            with temporary.open("wb") as file:
                np.savez(file, **arrays)  # type: ignore[arg-type]
            temporary.replace(self._path)
        self._last_saved = time.monotonic()

    def delete(self) -> None:
        """Deletes the file."""
        self._path.unlink(missing_ok=True)
