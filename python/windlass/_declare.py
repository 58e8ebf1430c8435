"""Declares what a site's script expects of its study."""

from collections.abc import Iterable, Mapping, Set
from typing import Any

from ._errors import refused
from ._runtime import _names


def declare(
    *, classes: Iterable[Any] | None = None, features: Iterable[Any] | None = None, long_rounds: bool = False
) -> None:
    """Tells a study how the script encodes its data, and which rounds it accepts.

    `windlass describe` records the names. If a site declares different names, or the same names in a
    different order, the site fails before it sends anything. The error lists the names that the study uses.
    Outside a study, the names are not compared.

    Args:
        classes: The name of each label, in the order of the model's outputs.
        features: The name of each input, in order.
        long_rounds: Whether a site's update may add up several iterations of `windlass.epochs` or
            `windlass.steps`, or several epochs of a trainer. A limit that the script applies to each
            iteration does not bound such an update.

    Raises:
        Refused: If a list is empty, unordered or has duplicates, or if the script has already joined or
            called `windlass.mean`.

    Example:
        windlass.declare(classes=encoder.classes_, features=frame.columns)
    """
    if _names.are_fixed:
        raise refused("windlass.declare() was called too late", hint="call it before join() and mean()")
    _names.accepts_long_rounds |= long_rounds
    for kind, given in ("classes", classes), ("features", features):
        if given is None:
            continue
        names = [str(name) for name in given]
        if isinstance(given, str | Set | Mapping) or not 0 < len(names) == len(set(names)):
            raise refused(f"declare() got invalid {kind}", hint="pass a list that has each name once")
        _names.declared[kind] = names
