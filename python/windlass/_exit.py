"""Tells at the end of a script whether it has failed, which Python does not tell its exit hooks."""

import sys
from types import TracebackType
from typing import Any, NoReturn

from ._windlass import RunEnded

# Why the script is ending, unless all is well. Whoever sees it go on takes that back.
failure: str | None = None


def watch() -> None:
    """From now on notes an exception that nobody catches, and `sys.exit` with an error."""
    hook, leave = sys.excepthook, sys.exit

    def raised(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        global failure
        failure = f"{kind.__name__}: {error}"
        if isinstance(error, RunEnded):
            # It is no fault of this script, so that a traceback would mislead.
            print(error, file=sys.stderr)
        else:
            hook(kind, error, trace)

    def exited(code: Any = None, /) -> NoReturn:
        global failure
        failure = f"the script has called sys.exit({code!r})" if code else None
        leave(code)

    sys.excepthook, sys.exit = raised, exited
