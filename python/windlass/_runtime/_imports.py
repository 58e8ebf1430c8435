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
        callback(module)
    else:
        sys.meta_path.insert(0, _Finder(name, callback, is_early))


class _Finder:
    """An import hook for one module.

    It stays active until the module runs, because libraries also look for a module without importing it.
    """

    def __init__(self, name: str, callback: Callable[[ModuleType], None], is_early: bool) -> None:
        self._name, self._callback, self._is_early, self._is_done = name, callback, is_early, False

    def find_spec(self, name: str, *args: Any, **kwargs: Any) -> Any:
        if name != self._name or self._is_done:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (finder.find_spec(name, *args, **kwargs) for finder in later if hasattr(finder, "find_spec"))
        spec: Any = next(filter(None, specs), None)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_call_back(module: ModuleType) -> None:
            for step in (self._call_back, execute) if self._is_early else (execute, self._call_back):
                step(module)

        spec.loader.exec_module = execute_and_call_back
        return spec

    def _call_back(self, module: ModuleType) -> None:
        # The loader of an archive serves all of its modules.
        if module.__name__ == self._name and not self._is_done:
            self._is_done = True
            self._callback(module)
