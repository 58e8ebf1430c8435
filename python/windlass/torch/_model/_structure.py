"""Caches what follows from the structure of modules, because walking them costs as much as a small step."""

import operator
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

from torch import nn

from .. import _compat

T = TypeVar("T")


class ByStructure(Generic[T]):
    """A value that is computed again once a module has another submodule, parameter or buffer."""

    def __init__(self, roots: Sequence[nn.Module], compute: Callable[[], T]) -> None:
        self._roots, self._compute = roots, compute
        self._cached: tuple[Callable[[], list[Any]], list[Any], T] | None = None

    def __call__(self) -> T:
        """Returns the value."""
        if self._cached is not None:
            list_entries, before, value = self._cached
            if len(now := list_entries()) == len(before) and all(map(operator.is_, now, before)):
                return value
        value, lister = self._compute(), _compat.entry_lister(self._roots)
        self._cached = None if lister is None else (lister, lister(), value)
        return value

    def forget(self) -> None:
        """Has the next call compute the value."""
        self._cached = None
