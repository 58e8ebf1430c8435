"""Hides code from `torch.compile`, which traces any Python that runs inside a compiled function."""

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

import torch

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")


def uncompiled(function: F) -> F:
    """Hides a function and everything that it calls."""
    hidden: F = torch.compiler.disable(function)  # type: ignore[no-untyped-call]
    return hidden


def uncompiled_methods(cls: type[T]) -> type[T]:
    """Hides a class's public methods, including their aliases. PyTorch may call these from C++."""
    for name, method in list(vars(cls).items()):
        if inspect.isfunction(method) and not method.__name__.startswith("_"):
            setattr(cls, name, uncompiled(method))
    return cls
