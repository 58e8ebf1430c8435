"""Runs a command such as `bash prepare.sh` once per node, because its files cannot be redirected.

The node's first worker runs it, and adds the result to its journal. The others take that result, unless the
command changes what its words name. They then run it on their copies, which `_commands` arranges.
"""

import functools
import hashlib
import os
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from ._calls import Calls
from ._commands import named_entries, script_line
from ._journal import Outcome, Recorder
from ._patching import Function, patch
from ._view import View

_POLL_SECONDS = 0.01
# If the first worker has not begun a command by then, it is presumably this worker's own.
_PATIENCE_SECONDS = 10
# These bound the journal.
_COMMANDS_MAX, _OUTPUT_BYTES_MAX = 1000, 1 << 16
_NO_FILE = (None, subprocess.PIPE, subprocess.DEVNULL, subprocess.STDOUT)


class Once:
    """The replacements of the functions that run a command and wait for it."""

    def __init__(self, calls: Calls, recorder: Recorder | None) -> None:
        self._calls, self._recorder, self._process = calls, recorder, os.getpid()
        self._counts = Counter[str]()
        # The lines of the script that have run a command of this worker's own.
        self._own_lines: set[tuple[str, int]] = set()

    def install(self) -> None:
        """Replaces the functions. `check_call` and `check_output` use them too."""
        patch(os, "system", functools.partial(self._status, "command"))
        patch(subprocess, "call", functools.partial(self._status, "args"))
        patch(subprocess, "run", self._completed)

    def _status(self, keyword: str, function: Function, *args: Any, **kwargs: Any) -> int:
        command = args[0] if args else kwargs.get(keyword)
        return self._outcome(command, kwargs, lambda: Outcome(function(*args, **kwargs))).status

    def _completed(self, function: Function, *args: Any, check: bool = False, **kwargs: Any) -> Any:
        def run() -> Outcome:
            done = function(*args, **kwargs)
            return Outcome(done.returncode, done.stdout, done.stderr)

        command = args[0] if args else kwargs.get("args", ())
        completed = subprocess.CompletedProcess(command, *self._outcome(command, kwargs, run)[:3])
        if check:
            completed.check_returncode()
        return completed

    def _outcome(self, command: Any, options: dict[str, Any], run: Callable[[], Outcome]) -> Outcome:
        line = script_line()
        if line is None or not self._applies(options):
            return run()
        # A command may contain a password.
        digest = hashlib.sha256(repr((command, options.get("cwd"))).encode()).hexdigest()
        self._counts[digest] += 1
        name, view, outcome = f"{digest} {self._counts[digest]}", self._calls.view, None
        self._record(name, is_running=True)
        try:
            if view is not None and (first := self._await_first(view, name, line)) is not None:
                outcome = self._adopt(view, first)
            outcome = outcome or self._run(command, options.get("cwd"), run)
        finally:
            size = 0 if outcome is None else len(outcome.stdout or "") + len(outcome.stderr or "")
            self._record(name, is_running=False, outcome=outcome if size <= _OUTPUT_BYTES_MAX else None)
        return outcome

    def _adopt(self, view: View, first: Outcome) -> Outcome | None:
        """Returns the first worker's outcome if it serves this one too, and otherwise prepares to run."""
        with self._calls.inside():
            # After the setup, the first worker may have gone on to change the entries again.
            sees_changes = view.turn.is_in_setup and not view.snapshot.is_original
            if not any(view.hides(path) or not sees_changes for path in first.changes):
                return first
            for path in sorted(path for path, is_created in first.changes.items() if is_created):
                view.take_as_missing(path)
        return None

    def _run(self, command: Any, directory: Any, run: Callable[[], Outcome]) -> Outcome:
        if self._recorder is None:
            return run()
        absolute = self._calls.absolute(directory or ".") or "/"

        def entries() -> dict[str, Any]:
            with self._calls.inside():
                return named_entries(command, os.path.realpath(absolute))

        before, outcome, after = entries(), run(), entries()
        return outcome._replace(
            changes={path: path not in before for path, _ in before.items() ^ after.items()}
        )

    def _applies(self, options: dict[str, Any]) -> bool:
        """A command that gets input from its worker, or writes to a file of that, is the worker's own."""
        is_redirecting = self._calls.files is not None and os.getpid() == self._process
        uses_files = any(options.get(stream) not in _NO_FILE for stream in ("stdin", "stdout", "stderr"))
        has_room = self._counts.total() < _COMMANDS_MAX
        return is_redirecting and has_room and not uses_files and options.get("input") is None

    def _record(self, name: str, is_running: bool, outcome: Outcome | None = None) -> None:
        if self._recorder is not None:
            self._recorder.record_command(name, is_running, outcome)

    def _await_first(self, view: View, name: str, line: tuple[str, int]) -> Outcome | None:
        """Returns the outcome that the node's first worker has had, or None if this one has to run it."""
        with self._calls.inside():
            view.turn.wait()
        is_patient = not view.turn.is_in_setup and line not in self._own_lines
        deadline = time.monotonic() + _PATIENCE_SECONDS * is_patient
        while True:
            with self._calls.inside():
                view.snapshot.refresh()
            if (journal := view.turn.first_of_node()) is None:
                return None
            if name in journal.outcomes:
                return journal.outcomes[name]
            if name not in journal.running and time.monotonic() >= deadline:
                self._own_lines.add(line)
                return None
            time.sleep(_POLL_SECONDS)
