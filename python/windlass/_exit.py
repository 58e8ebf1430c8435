"""Records whether the script is exiting because of an error, which `atexit` handlers cannot find out."""

import sys
from types import TracebackType
from typing import Any, NoReturn

from ._windlass import RunEnded

# The error that the script is exiting with, if any. Reset if the script catches SystemExit and trains on.
failure: str | None = None


def install_hooks() -> None:
    """Starts recording uncaught exceptions, and calls to `sys.exit` with an error status."""
    original_hook, original_exit = sys.excepthook, sys.exit

    def on_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        global failure
        failure = f"{kind.__name__}: {error}"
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
