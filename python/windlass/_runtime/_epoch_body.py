"""Notices when the body of a plain loop over epochs ends, which the script does not tell Windlass."""

import ast
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple

from ._plain_loops import Loop, loops_around
from ._sources import user_frames


class _Place(NamedTuple):
    """Where one of the script's functions was when an epoch's batches began."""

    offset: int
    # The earlier lines that an inner loop reaches without beginning another epoch.
    undecided_lines: set[int]


class EpochBody:
    """The places in the script's functions at which an epoch's batches have begun.

    The body ends when one of these functions jumps back to an earlier place. Only the code between the last
    batch and that jump is traced.
    """

    def __init__(self) -> None:
        self._places = {frame: _Place(frame.f_lasti, set()) for frame in user_frames()}
        self._on_end: Callable[[], None] | None = None
        loops = [(frame, loop) for frame in self._places for loop in loops_around(frame)]
        for frame, inner_loop in loops[:-1]:
            self._places[frame].undecided_lines.update(_undecided_lines(inner_loop))

    def await_end(self, on_end: Callable[[], None]) -> bool:
        """Has `on_end` called when the body ends. Returns False if this thread cannot be traced."""
        # A debugger may be tracing it already.
        if sys.gettrace() is not None or threading.current_thread() is not threading.main_thread():
            return False
        self._on_end = on_end
        for frame in self._places:
            frame.f_trace = self._on_event
        sys.settrace(_ignore_call)
        return True

    def close(self) -> None:
        """Stops waiting, and releases the script's frames."""
        if self._on_end is not None and sys.gettrace() is _ignore_call:
            sys.settrace(None)
            for frame in self._places:
                frame.f_trace = None
        self._places, self._on_end = {}, None

    def _on_event(self, frame: FrameType, event: str, _: Any) -> None:
        if event == "return":
            # The function's variables must not outlive it.
            self._places.pop(frame, None)
            if not self._places:
                self.close()
        elif event == "line" and (place := self._places.get(frame)) and (on_end := self._on_end):
            if frame.f_lasti < place.offset and frame.f_lineno not in place.undecided_lines:
                self.close()
                on_end()


def _ignore_call(frame: FrameType, event: str, _: Any) -> None:
    """Python calls the trace function of a frame only while the thread has one too."""


def _undecided_lines(loop: Loop) -> range:
    """A loop returns to its header to find that it is over, and one over named phases may only validate."""
    items = getattr(getattr(loop, "iter", None), "elts", [])
    has_phases = any(isinstance(item, ast.Constant) and isinstance(item.value, str) for item in items)
    return range(loop.lineno, (loop.end_lineno or 0) + 1 if has_phases else loop.body[0].lineno)
