"""Keeps the state of a worker's own optimizer, so that the worker has it when it is started again."""

import contextlib
import os
import struct
import time
from typing import Any

import numpy as np
import torch

from .._launcher import launcher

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


# Seconds between two copies.
_EVERY = 30.0


class Moments:
    """The state of an optimizer, and a file with a copy of it that is not much older."""

    def __init__(self, optimizer: torch.optim.Optimizer, step: int) -> None:
        found = launcher()
        assert found is not None
        self._optimizer = optimizer
        self._file = found.directory / f"worker-{found.rank}.npz"
        self._kept = time.monotonic()
        if step and self._file.exists():
            self._restore()

    def _restore(self) -> None:
        state: dict[int, dict[str, Any]] = {}
        with np.load(self._file, allow_pickle=False) as arrays:
            for key, array in arrays.items():
                index, _, name = key.partition(" ")
                state.setdefault(int(index), {})[name] = torch.from_numpy(array.copy())
        groups = self._optimizer.state_dict()["param_groups"]
        self._optimizer.load_state_dict({"state": state, "param_groups": groups})

    def keep(self) -> None:
        """Copies the state, unless that was done a moment ago."""
        if time.monotonic() - self._kept < _EVERY:
            return
        arrays = {
            f"{index} {name}": torch.as_tensor(value).detach().cpu().float().numpy()
            for index, values in self._optimizer.state_dict()["state"].items()
            for name, value in values.items()
            if value is not None
        }
        # Without room on the disk the training goes on; the worker then begins its state anew.
        with contextlib.suppress(OSError):
            part = self._file.with_suffix(".part")
            with part.open("wb") as file:
                np.savez(file, **arrays)  # type: ignore[arg-type]
            part.replace(self._file)
        self._kept = time.monotonic()

    def forget(self) -> None:
        """Removes the copy."""
        self._file.unlink(missing_ok=True)
