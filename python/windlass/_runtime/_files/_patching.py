"""Replaces functions of modules and classes, so that their users cannot tell."""

import functools
import inspect
import os
import sys
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any

Function = Callable[..., Any]

# These bind a file function to a name of their own when they are imported.
_BINDING_MODULES = ("bz2", "glob", "lzma", "pathlib", "pathlib._local", "tarfile", "tempfile", "tokenize")

# The replacement of each function, by the `id` of that. The replacement keeps it alive.
_replacements: dict[int, Any] = {}


class _Builtin:
    """Like a built-in function, this does not become a method when a class has it as an attribute."""

    def __init__(self, handler: Function, original: Function, module: str, name: str) -> None:
        functools.update_wrapper(self, original, updated=())
        self._handler, self.__module__, self.__qualname__ = handler, module, name
        self._original = original

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._handler(self._original, *args, **kwargs)

    def __reduce__(self) -> str:
        return self.__qualname__


def patch(owner: ModuleType | type, name: str, handler: Function) -> None:
    """Has `handler(original, *args, **kwargs)` take the place of a function or class, if there is one."""
    if (original := getattr(owner, name, None)) is None:
        return
    replacement: Any
    if isinstance(original, type):
        # Annotations may use it as a type.
        replacement = type(
            name, (), {"__new__": lambda _, *args, **kwargs: handler(original, *args, **kwargs)}
        )
    elif isinstance(owner, ModuleType):
        replacement = _Builtin(handler, original, owner.__name__, name)
    else:
        replacement = functools.wraps(original)(lambda *args, **kwargs: handler(original, *args, **kwargs))
    setattr(owner, name, replacement)
    _replacements[id(original)] = _replacements[id(inspect.unwrap(original))] = replacement
    for abilities in (
        os.supports_fd,
        os.supports_dir_fd,
        os.supports_follow_symlinks,
        os.supports_effective_ids,
    ):
        if getattr(replacement, "__wrapped__", None) in abilities:
            abilities.add(replacement)


def rebind_standard_library() -> None:
    """Gives the replacements to the modules that have been imported before them."""
    for module in filter(None, map(sys.modules.get, _BINDING_MODULES)):
        classes = [
            v for v in vars(module).values() if isinstance(v, type) and v.__module__ == module.__name__
        ]
        for owner in module, *classes:
            for name, value in list(vars(owner).items()):
                function = value.__func__ if isinstance(value, staticmethod) else value
                if id(function) in _replacements:
                    setattr(owner, name, _replacements[id(function)])
                elif isinstance(function, FunctionType) and function.__defaults__:
                    function.__defaults__ = tuple(_replacements.get(id(d), d) for d in function.__defaults__)
