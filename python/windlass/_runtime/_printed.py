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
from typing import Any

from .._windlass import Client

# The environment variable that names the transcript. Only `windlass compare` sets it, for rank 0.
_FILE_VARIABLE = "WINDLASS_PRINTED_FILE"
# Longer lines are cut off.
_CHARACTERS_MAX = 16 << 10

# The client, once the script has joined.
client: Client | None = None
# During a background push, the steps that will be complete after it.
steps_after_push: int | None = None


def follow() -> None:
    """Appends what Python prints from now on to the run's transcript, if the launcher keeps one."""
    # A wrapper may run the script as another user, or in a container. The launcher still gets its output.
    with contextlib.suppress(KeyError, OSError):
        file = os.open(os.environ[_FILE_VARIABLE], os.O_WRONLY | os.O_APPEND)
        for stream in filter(None, (sys.__stdout__, sys.__stderr__)):
            _Recorder(stream, file)


def _position() -> dict[str, int | None]:
    if client is None:
        return {}
    position = {"step": steps_after_push or client.known_steps(), "local_examples": client.local_examples}
    return position | ({"milestone_us": client.milestone_us()} if client.is_simulated() else {})


class _Recorder:
    """Replaces the `write` of one stream. Loggers and progress bars already hold the stream itself."""

    def __init__(self, stream: Any, file: int) -> None:
        self._write, self._file, self._process = stream.write, file, os.getpid()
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
                    line = (self._line["text"] + piece)[:_CHARACTERS_MAX]
                    self._line = {"at_us": time.time_ns() // 1000, "text": line, "script": _position()}
        return self._write(text)

    def _end_line(self) -> None:
        line, self._line = self._line, {"text": ""}
        if os.getpid() == self._process and (text := line["text"].rstrip()):
            record = json.dumps(line | {"text": text}, ensure_ascii=False) + "\n"
            # The launcher notices a full disk when it writes the same line.
            with contextlib.suppress(OSError):
                os.write(self._file, record.encode(errors="replace"))
