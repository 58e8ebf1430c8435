"""Formats errors and warnings: the problem first, then the remedy on a `hint:` line."""

import sys

from ._windlass import Refused


def with_hint(problem: str, *, hint: str) -> str:
    """Returns the text of an error or warning."""
    return f"{problem}\nhint: {hint}"


def refused(problem: str, *, hint: str) -> Refused:
    """Returns the exception for a call that Windlass does not support."""
    return Refused(with_hint(problem, hint=hint))


def warn(problem: str, *, hint: str) -> None:
    """Prints a warning to standard error."""
    print(f"warning: {with_hint(problem, hint=hint)}", file=sys.stderr)
