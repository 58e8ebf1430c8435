"""Reacts to the import of an optional library, whether the script imports it before Windlass or after."""

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Calls back with a module as soon as the script has imported it."""
    _watch(name, callback, is_early=False)


def before_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Calls back just before a module runs, or at once if the script has imported it."""
    _watch(name, callback, is_early=True)


def _watch(name: str, callback: Callable[[ModuleType], None], is_early: bool) -> None:
    if (module := sys.modules.get(name)) is not None:
        return callback(module)
    (_FINDER.early if is_early else _FINDER.late).setdefault(name, []).append(callback)
    # A library may have put its own hook first.
    sys.meta_path[:] = [_FINDER, *(finder for finder in sys.meta_path if finder is not _FINDER)]


class _Finder:
    """The import hook for all modules, since Python asks each hook about thousands of them.

    A callback stays until its module runs, because libraries also look for a module without importing it.
    """

    def __init__(self) -> None:
        self.early: dict[str, list[Callable[[ModuleType], None]]] = {}
        self.late: dict[str, list[Callable[[ModuleType], None]]] = {}

    def find_spec(self, name: str, *args: Any, **kwargs: Any) -> Any:
        if name not in self.early and name not in self.late:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (finder.find_spec(name, *args, **kwargs) for finder in later if hasattr(finder, "find_spec"))
        spec: Any = next(filter(None, specs), None)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        # The loader of an archive serves all of its modules.
        def execute_and_call_back(module: ModuleType) -> None:
            for callback in self.early.pop(module.__name__, ()):
                callback(module)
            execute(module)
            for callback in self.late.pop(module.__name__, ()):
                callback(module)

        spec.loader.exec_module = execute_and_call_back
        return spec


_FINDER = _Finder()
