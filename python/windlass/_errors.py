"""Formats errors and warnings: the problem first, then the remedy on a `hint:` line."""

import contextlib
import os
import sys
from collections.abc import Callable, Iterator

from ._windlass import Refused, WindlassError

_IGNORE_VARIABLE = "WINDLASS_IGNORE_WARNINGS"

# Sends a warning to the launcher, which shows it once for all workers. None until the script has connected.
forward_warning: Callable[[str], None] | None = None
# False in a process whose notes would repeat those of its worker's process 0.
shows_notes = True
# Whether the script has called one of the `join` functions itself.
calls_join = False
_shown: set[str] = set()


def with_hint(problem: str, *, hint: str) -> str:
    """Returns the text of an error or warning."""
    return f"{problem}\nhint: {hint}"


def if_script_joins(hint: str, otherwise: str) -> str:
    """Chooses a hint, because only a script that calls `join` can pass an argument to it."""
    return hint if calls_join else otherwise


def refused(problem: str, *, hint: str) -> Refused:
    """Returns the exception for a call that Windlass does not support."""
    return Refused(with_hint(problem, hint=hint))


def warn(name: str, problem: str, *, hint: str) -> None:
    """Shows a warning, unless the user has silenced it or the same one has already been shown.

    Users rely on `name`, so it never changes. docs/reference/warnings.md explains each one.
    """
    text = with_hint(f"{problem} [{name}]", hint=hint)
    if name in os.environ.get(_IGNORE_VARIABLE, "").replace(",", " ").split() or not _is_new(text):
        return
    if forward_warning is None:
        print(f"warning: {text}", file=sys.stderr)
    else:
        forward_warning(text)


@contextlib.contextmanager
def diagnostic() -> Iterator[None]:
    """Surrounds or decorates code whose only purpose is a warning, so that its failure cannot stop training.

    That code must make no collective call, in which the other workers would be left waiting.
    """
    try:
        yield
    except WindlassError:
        raise
    except Exception as error:
        warn(
            "failed-check",
            f"one of Windlass's checks of the script was skipped, because it raised {error!r}",
            hint="this does not affect training",
        )


def note(text: str) -> None:
    """Prints a note to standard error, unless the same one has already been printed."""
    if shows_notes and _is_new(text):
        print(f"note: {text}", file=sys.stderr)


def _is_new(text: str) -> bool:
    is_new = text not in _shown
    _shown.add(text)
    return is_new
