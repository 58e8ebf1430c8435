"""Reads what the servers have recorded about the rounds of fedavg from the run directory."""

import contextlib
import json
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from .._errors import refused

EVENTS_FILE = "events.jsonl"


class RoundLog:
    """A reader of the event log, where the coordinator writes a round's result before it opens the next."""

    def __init__(self, run_directory: Path) -> None:
        self._path = run_directory / EVENTS_FILE
        self._cohorts: dict[int, NDArray[np.uint32]] = {}
        self._offset, self._last_line = 0, b""

    def refresh(self) -> None:
        """Reads the new lines. A round that has been repeated replaces its earlier attempt."""
        with contextlib.suppress(FileNotFoundError), self._path.open("rb") as file:
            file.seek(self._offset - len(self._last_line))
            if file.read(len(self._last_line)) != self._last_line:
                # The log has been compacted.
                self._offset, self._last_line = file.seek(0), b""
            while (line := file.readline()).endswith(b"\n"):
                self._offset, self._last_line = self._offset + len(line), line
                if b'"event":"closed"' in line or b'"event":"abandoned"' in line:
                    event = json.loads(line)
                    self._cohorts[event["step"]] = np.array(event["clients"], np.uint32)

    def has_counted(self, client: int, round_: int) -> bool:
        """Whether a round that is over has applied this client's update."""
        if round_ not in self._cohorts:
            raise refused(
                f"{self._path} lacks round {round_}, so the state of client {client} is unknown",
                hint="check that the disk is not full, and copy this file together with the checkpoints",
            )
        return client in self._cohorts[round_]


def oldest_checkpoint_round(run_directory: Path) -> int:
    """Returns the earliest round that the run can roll back to, or 0 if its checkpoints are elsewhere."""
    for manifest in sorted(run_directory.glob("checkpoints/checkpoint-*/manifest")):
        # The servers may delete a checkpoint at any time. The first line of a manifest is its checksum.
        with contextlib.suppress(OSError, ValueError):
            return int(json.loads(manifest.read_bytes().partition(b"\n")[2])["rounds"])
    return 0
