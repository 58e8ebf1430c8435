"""Notices when the body of a plain loop over epochs ends, which the script does not tell Windlass."""

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from ._sources import user_frames


class EpochBody:
    """The places in the script's functions at which an epoch's batches have begun.

    The body ends when one of these functions jumps back to an earlier place. Only the code between the last
    batch and that jump is traced.
    """

    def __init__(self) -> None:
        self._offsets = {frame: frame.f_lasti for frame in user_frames()}
        self._on_end: Callable[[], None] | None = None

    def await_end(self, on_end: Callable[[], None]) -> bool:
        """Has `on_end` called when the body ends. Returns False if this thread cannot be traced."""
        # A debugger may be tracing it already.
        if sys.gettrace() is not None or threading.current_thread() is not threading.main_thread():
            return False
        self._on_end = on_end
        for frame in self._offsets:
            frame.f_trace = self._on_event
        sys.settrace(_ignore_call)
        return True

    def close(self) -> None:
        """Stops waiting, and releases the script's frames."""
        if self._on_end is not None and sys.gettrace() is _ignore_call:
            sys.settrace(None)
            for frame in self._offsets:
                frame.f_trace = None
        self._offsets, self._on_end = {}, None

    def _on_event(self, frame: FrameType, event: str, _: Any) -> None:
        if event == "return":
            # The function's variables must not outlive it.
            self._offsets.pop(frame, None)
            if not self._offsets:
                self.close()
        elif event == "line" and frame.f_lasti < self._offsets.get(frame, 0) and (on_end := self._on_end):
            self.close()
            on_end()


def _ignore_call(frame: FrameType, event: str, _: Any) -> None:
    """Python calls the trace function of a frame only while the thread has one too."""
