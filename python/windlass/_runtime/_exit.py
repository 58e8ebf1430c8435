"""Records whether the script is exiting because of an error, which `atexit` handlers cannot find out."""

import sys
from collections.abc import Callable
from types import TracebackType
from typing import Any, NoReturn

from .._windlass import RunEnded, WindlassError

# The error that the script is exiting with, if any. Reset if the script catches SystemExit and trains on.
failure: str | None = None
# Called with an uncaught exception before it is printed. It may restart the script.
on_error: Callable[[str], None] | None = None


def install_hooks() -> None:
    """Starts recording uncaught exceptions, and calls to `sys.exit` with an error status."""
    original_hook, original_exit = sys.excepthook, sys.exit

    def on_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        global failure
        failure = "\n".join([f"{kind.__name__}: {error}", *getattr(error, "__notes__", ())])
        if on_error is not None and isinstance(error, Exception) and not isinstance(error, WindlassError):
            on_error(failure)
        if isinstance(error, RunEnded):
            # The script is not at fault, so a traceback would be misleading.
            print(error, file=sys.stderr)
        else:
            original_hook(kind, error, trace)

    def on_exit(code: Any = None, /) -> NoReturn:
        global failure
        failure = f"the script called sys.exit({code!r})" if code else None
        original_exit(code)

    sys.excepthook, sys.exit = on_exception, on_exit
