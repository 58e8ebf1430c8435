"""Notices when the script's own code asks for its rank or for the number of workers."""

import os
import sys
from collections.abc import Callable, Iterator

from ._sources import is_user_file

_RANK_VARIABLES, _SIZE_VARIABLE = ("RANK", "LOCAL_RANK"), "WORLD_SIZE"
# Iterating over the environment yields these new strings, so that a script which copies or logs all of it can
# be told from one that asks for a name.
_LISTED = {name: name.encode().decode() for name in (*_RANK_VARIABLES, _SIZE_VARIABLE)}
# `os.getenv`, the methods of a mapping and `windlass.size` ask for their caller.
_GO_BETWEENS = ("os", "collections.abc", "_collections_abc", "windlass._runtime._launcher")

knows_rank = knows_size = False
_on_rank: Callable[[], None] | None = None


def watch(on_rank: Callable[[], None]) -> None:
    """Starts watching `os.environ`. `on_rank` is called when the script first asks for its rank."""
    global _on_rank
    _on_rank = on_rank

    class Environment(type(os.environ)):  # type: ignore[misc]
        def __getitem__(self, name: str) -> str:
            if _LISTED.get(name, name) is not name:
                on_read(name)
            return str(super().__getitem__(name))

        def __iter__(self) -> Iterator[str]:
            return (_LISTED.get(name, name) for name in super().__iter__())

    os.environ.__class__ = Environment


def on_read(variable: str) -> None:
    """Called by a function that tells its caller the value of such a variable."""
    global knows_rank, knows_size
    frame = sys._getframe(2)
    while frame.f_back is not None and frame.f_globals.get("__name__") in _GO_BETWEENS:
        frame = frame.f_back
    if not is_user_file(frame.f_code.co_filename):
        return
    knows_size |= variable == _SIZE_VARIABLE
    if variable in _RANK_VARIABLES and not knows_rank:
        knows_rank = True
        if _on_rank is not None:
            _on_rank()
