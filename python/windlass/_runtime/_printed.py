"""Records after which step rank 0 prints each line, for `--metric-pattern`.

The launcher reads the same lines from a pipe, but further steps may be complete when a line arrives.
cli/runs/src/run_dir/transcript.rs is the other side.
"""

import atexit
import contextlib
import json
import os
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

_FILE = "printed.jsonl"
# Longer lines are cut off.
_CHARACTERS_MAX = 16 << 10

# During a background push, the steps that were complete before it. The script has not seen its result yet.
steps_before_push: int | None = None
# The steps after which the script has received the final parameters.
final_steps: int | None = None


def follow(directory: Path, completed_steps: Callable[[], int | None]) -> None:
    """Appends what Python prints from now on to the run's transcript, if the launcher keeps one."""
    with contextlib.suppress(FileNotFoundError):
        file = os.open(directory / _FILE, os.O_WRONLY | os.O_APPEND)
        for stream in filter(None, (sys.__stdout__, sys.__stderr__)):
            _Recorder(stream, file, completed_steps)


class _Recorder:
    """Replaces the `write` of one stream. Loggers and progress bars already hold the stream itself."""

    def __init__(self, stream: Any, file: int, completed_steps: Callable[[], int | None]) -> None:
        self._write, self._file, self._completed_steps = stream.write, file, completed_steps
        self._process = os.getpid()
        # The unfinished line, as of its latest piece.
        self._line: dict[str, Any] = {"text": ""}
        stream.write = self.write
        atexit.register(self._end_line)

    def write(self, text: str) -> Any:
        if isinstance(text, str) and os.getpid() == self._process:
            for index, piece in enumerate(re.split("[\r\n]", text)):
                if index > 0:
                    self._end_line()
                if piece:
                    self._add(piece)
        return self._write(text)

    def _add(self, piece: str) -> None:
        step = self._completed_steps() if steps_before_push is None else steps_before_push
        self._line = {
            "at_us": time.time_ns() // 1000,
            "text": (self._line["text"] + piece)[:_CHARACTERS_MAX],
            "script": {"step": step, "is_final": final_steps is not None and step in (final_steps, None)},
        }

    def _end_line(self) -> None:
        line, self._line = self._line, {"text": ""}
        if os.getpid() == self._process and (text := line["text"].rstrip()):
            record = json.dumps(line | {"text": text}, ensure_ascii=False) + "\n"
            # The launcher notices a full disk when it writes the same line.
            with contextlib.suppress(OSError):
                os.write(self._file, record.encode(errors="replace"))
