"""Leaves the files of one process, although every worker runs a script that was written for one.

Rank 0 uses the real files, and keeps a journal of its changes. Each other worker has a view, in which it sees
the files as rank 0's setup has left them, and its own changes. Those go to copies in its launcher's scratch
directory. The *setup* is the part of the script before its training.
"""

import atexit
import errno
import os
import re
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from ..._errors import with_hint
from ..._state import _random, _tree
from .. import _unseeded
from .._hello import Hello
from . import _commands, _libraries
from ._calls import Calls
from ._copies import Copies
from ._journal import Recorder, Snapshot
from ._once import Once
from ._paths import SharedPaths
from ._turn import Turn
from ._view import View

# Set if a worker sees the files as they were before rank 0's setup.
_ORIGINAL_VARIABLE = "WINDLASS_ORIGINAL_FILES"

_PATH = re.compile(r"[\w/.=+-]*[/.][\w/.=+-]*\w")
_REDIRECTION_NOTE = with_hint(
    "note: only rank 0 writes the script's real files, and those of this worker are redirected to copies in "
    "TMPDIR, which native code does not see, and which are dropped when space is short",
    hint="pass the library a file from open(), or give TMPDIR more space; to choose which worker writes a "
    'file, read os.environ["RANK"], which turns the redirection off',
)

_calls: Calls | None = None
_recorder: Recorder | None = None
_is_in_setup = True
_run_again: Callable[[str, str], NoReturn]


def install(hello: Hello, scratch: Path, run_again: Callable[[str, str], NoReturn]) -> None:
    """Starts following the script's files. `run_again` takes a variable to set, and a reason."""
    global _calls, _recorder, _run_again
    _run_again = run_again
    if hello.clients == 1 or hello.is_evaluator:
        return
    shared = SharedPaths(hello.directory, scratch)
    journals = scratch if hello.journal_directory is None else Path(hello.journal_directory)
    if hello.rank == 0 or hello.local_rank == 0:
        _recorder = Recorder(journals, hello.rank, shared)
        atexit.register(_recorder.end_setup)
    if _recorder is not None and hello.rank == 0:
        _calls = Calls(_recorder, shared)
    else:
        snapshot = Snapshot(journals, hello.rank, is_original=bool(os.environ.pop(_ORIGINAL_VARIABLE, "")))
        if hello.restarts:
            # A script may continue from its own checkpoints.
            snapshot.forget()
        copies = Copies(scratch / f"copies-{hello.rank}", snapshot, hello.local_size)
        _calls = Calls(View(snapshot, copies, shared, Turn(hello, snapshot, _recorder)), shared)
        _commands.install(_calls)
    _calls.install()
    _libraries.install(_calls)
    Once(_calls, _recorder).install()


def are_copies() -> bool:
    """Whether this worker's files go to copies."""
    return _calls is not None and _calls.view is not None


def release_others() -> None:
    """Called before this worker waits for the others, which must then not wait for it."""
    if _recorder is not None:
        _recorder.end_setup()


def end_setup() -> None:
    """Called when Windlass joins the run for the script."""
    global _is_in_setup
    if _is_in_setup and _calls is not None:
        draws = zlib.crc32(_tree.dumps([_random.without_gpus(_random.capture()), _unseeded.own_count()]))
        if _recorder is not None:
            _recorder.end_setup(draws)
        if (view := _calls.view) is not None:
            with _calls.inside():
                view.turn.end()
            if view.has_skipped_setup() and any(
                it.draws not in (None, draws) for it in view.snapshot.journals
            ):
                # The workers would go on to split their data differently.
                retry_setup("has drawn other random numbers")
    _is_in_setup = False


def on_join() -> None:
    """Ends the redirection if the script has called `join`, because it then handles ranks explicitly."""
    if _is_in_setup:
        end()


def end() -> None:
    """Called when the script turns out to know about ranks, so that it decides which worker writes a file."""
    release_others()
    if _calls is not None:
        _calls.end()


def retry_setup(outcome: str) -> None:
    """Runs the script again without the results of the first worker's setup, if its own has seen those.

    For example, a script may refuse to start if its output directory exists.
    """
    view = None if _calls is None else _calls.view
    if view is not None and _is_in_setup and view.turn.has_waited and not view.snapshot.is_original:
        _run_again(_ORIGINAL_VARIABLE, f"with the files that the first worker has prepared, it {outcome}")


def explain(error: BaseException) -> None:
    """Adds a note to an error that the redirection may have caused."""
    if _calls is None or (view := _calls.view) is None:
        return
    paths = [path for word in _PATH.findall(str(error)) if (path := _calls.absolute(word))]
    with _calls.inside():
        is_redirected = any(view.is_redirected(os.path.normpath(path)) for path in paths)
    if is_redirected or isinstance(error, OSError) and error.errno == errno.ENOSPC:
        error.add_note(_REDIRECTION_NOTE)
