"""Formats errors and warnings: the problem first, then the remedy on a `hint:` line."""

import sys
from collections.abc import Callable

from ._windlass import Refused

# Sends a warning to the launcher, which shows it once for all workers. None until the script has connected.
forward_warning: Callable[[str], None] | None = None
# False in a process whose notes would repeat those of its worker's process 0.
shows_notes = True
_shown: set[str] = set()


def with_hint(problem: str, *, hint: str) -> str:
    """Returns the text of an error or warning."""
    return f"{problem}\nhint: {hint}"


def refused(problem: str, *, hint: str) -> Refused:
    """Returns the exception for a call that Windlass does not support."""
    return Refused(with_hint(problem, hint=hint))


def warn(problem: str, *, hint: str) -> None:
    """Shows a warning, unless the same one has already been shown."""
    text = with_hint(problem, hint=hint)
    if not _is_new(text):
        return
    if forward_warning is None:
        print(f"warning: {text}", file=sys.stderr)
    else:
        forward_warning(text)


def note(text: str) -> None:
    """Prints a note to standard error, unless the same one has already been printed."""
    if shows_notes and _is_new(text):
        print(f"note: {text}", file=sys.stderr)


def _is_new(text: str) -> bool:
    is_new = text not in _shown
    _shown.add(text)
    return is_new
