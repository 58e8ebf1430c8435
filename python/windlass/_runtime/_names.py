"""Compares the class and feature names that a site's script has declared with those of its study."""

from itertools import zip_longest

from .._errors import refused, warn
from ._hello import Hello

# The names that an error lists.
_SHOWN_MAX = 50

# The arguments of `windlass.declare`.
declared: dict[str, list[str]] = {}
accepts_long_rounds = False
# Whether the script has already sent something that depends on them.
are_fixed = False


def check(hello: Hello) -> None:
    """Raises `Refused` if the names or their order differ. Call this before any data leaves the site."""
    global are_fixed
    are_fixed = True
    if not hello.is_site or hello.sends_parameters:
        return
    for kind, expected in ("classes", hello.classes), ("features", hello.features):
        own = declared.get(kind)
        listed = f"{expected[:_SHOWN_MAX]}{' and more' * (len(expected) > _SHOWN_MAX)}"
        if own and not expected:
            warn(
                "undeclared-names",
                f"the study has no names of {kind}, so those of this script cannot be checked",
                hint="ask the organizer to run `windlass describe` on a script that declares them",
            )
        elif expected and not own:
            warn(
                "undeclared-names",
                f"this script declares no {kind}, so they cannot be checked against the study's: {listed}",
                hint=f"call windlass.declare({kind}=...) first",
            )
        elif own and own != expected:
            pairs = enumerate(zip_longest(map(repr, own), map(repr, expected), fillvalue="missing"))
            index, (here, there) = next((index, pair) for index, pair in pairs if pair[0] != pair[1])
            raise refused(
                f"the {kind} differ from the study's: index {index} is {here} here, but {there} in the study",
                hint=f"encode the data with the study's {kind} in this order, and declare those: {listed}",
            )
