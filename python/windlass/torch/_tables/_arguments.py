"""Validates the arguments of an embedding table."""

import operator
from typing import Any

import torch

from ..._errors import with_hint


def either(**aliases: int | None) -> int | None:
    """Returns the value of an argument that has two names."""
    first, second = aliases.values()
    if first is not None and second is not None:
        problem = f"{' and '.join(aliases)} are two names for the same argument"
        raise TypeError(with_hint(problem, hint="pass only one of them"))
    return second if first is None else first


def count(name: str, value: Any) -> int | None:
    """Returns a positive integer, or None."""
    if value is not None and (not hasattr(value, "__index__") or value < 1):
        raise ValueError(f"{name} is {value!r}, but it must be a positive integer")
    return None if value is None else operator.index(value)


def padding_id(index: int | None, num: int | None) -> int | None:
    """Returns the id as an int64. With `num`, a negative index counts from the end, as in PyTorch."""
    if index is None:
        return None
    if num is None:
        return (operator.index(index) + (1 << 63)) % (1 << 64) - (1 << 63)
    if not -num <= index < num:
        raise ValueError(f"padding_idx is {index}, but the table has {num} rows")
    return index % num


def reject_unsupported(
    max_norm: float | None, scale_grad_by_freq: bool, device: torch.types.Device, dtype: torch.dtype | None
) -> None:
    """Raises `ValueError` for an argument that a table cannot treat as PyTorch does."""
    if max_norm is not None:
        problem = "max_norm, because a lookup never changes its rows"
        hint = "limit the norm of the vectors that it returns with torch.renorm()"
    elif scale_grad_by_freq:
        problem = "scale_grad_by_freq=True, because a worker sees only its own part of a batch"
        hint = 'use optimizer="adagrad", which also takes smaller steps for frequent ids'
    elif dtype not in (None, torch.float32, torch.float16, torch.bfloat16):
        problem = f"dtype={dtype}, because its rows are stored as float32"
        hint = "use float32, float16 or bfloat16"
    elif device is not None and torch.device(device).type == "meta":
        problem, hint = 'device="meta"', "remove the argument, since a new table allocates no rows"
    else:
        return
    raise ValueError(with_hint(f"an embedding table does not support {problem}", hint=hint))
