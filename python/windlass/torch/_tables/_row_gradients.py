"""Accumulates the row gradients of an embedding table, and follows what the script does to them.

A script reaches gradients only through parameters, so each table has a *proxy*: a parameter of two elements
whose gradient has the norm of the row gradients. `zero_grad`, `clip_grad_norm_` and `GradScaler` multiply
that gradient by some factor, which is then applied to the rows. The two elements differ in size, so that any
other edit shows in their ratio. The tables of a collection share one proxy, and each has a *slot* in it.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from ..._errors import refused
from ..._state._table import Ids, Rows
from ..._windlass import sum_duplicates
from .._compat import NO_BACKWARD_PASS, backward_pass_id

# The second element of a proxy's gradient relative to the first. It adds only 5e-7 to the norm.
_RATIO = 2.0**-10
_NO_ROWS = Rows(np.empty(0, np.int64), np.empty(0, np.float32))

# The rows of the tables that have any, by slot.
_BySlot = dict[int, Rows]


class RowGradients:
    """The gradient of the tables of one proxy."""

    def __init__(self, *dims: int) -> None:
        self.dims = dims
        # What each backward pass in progress has computed. `autograd.grad` never accumulates its entry.
        self._incoming: dict[int, list[_BySlot]] = {}
        # This worker's weighted part of the mean over all workers, and what it has computed since.
        self._averaged: _BySlot = {}
        self._own: _BySlot = {}
        # The first element of the proxy's gradient when it was last seen, and right after averaging.
        self._norm = self._averaged_norm = 0.0
        self._hooked: int | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return RowGradients, self.dims

    @property
    def is_averaged(self) -> bool:
        """Whether the gradient is the sum of what `current` returns on all workers."""
        return self._averaged_norm != 0 and not self._own

    def before_forward(self, proxy: torch.Tensor) -> None:
        """Prepares for a backward pass."""
        if self._hooked != id(proxy):
            self._hooked = id(proxy)
            proxy.register_hook(_check_only_looked_up)  # type: ignore[no-untyped-call]
            proxy.register_post_accumulate_grad_hook(self._accumulate)  # type: ignore[no-untyped-call]
        if backward_pass_id() == NO_BACKWARD_PASS:
            self._incoming.clear()

    def add(self, slot: int, ids: Ids, gradients: np.ndarray) -> None:
        """Called during a backward pass, with the gradient of one lookup."""
        rows = Rows(*sum_duplicates(ids, gradients.reshape(-1), self.dims[slot]))
        self._incoming.setdefault(backward_pass_id(), []).append({slot: rows})

    def _accumulate(self, proxy: torch.Tensor) -> None:
        # Lookups pass zeros to the proxy, so its gradient is still as the script has left it.
        self.follow(proxy)
        self._own = self._sum([self._own, *self._incoming.pop(backward_pass_id(), [])])
        squares = sum(np.einsum("i,i", values, values, dtype=np.float64) for _, values in self._own.values())
        norm = abs(self._averaged_norm) + math.sqrt(squares)
        # A gradient of zero could not be told from one that has been cleared.
        norm = max(norm, math.sqrt(torch.finfo(proxy.dtype).tiny))
        proxy.grad = proxy.new_tensor([norm, norm * _RATIO])
        self._norm = proxy.grad.tolist()[0]

    def follow(self, proxy: torch.Tensor) -> None:
        """Does to the rows what the script has done to the proxy's gradient."""
        first, second = (0.0, 0.0) if proxy.grad is None else proxy.grad.tolist()
        if first == 0 or self._norm == 0:
            self._averaged, self._own = {}, {}
            self._norm = self._averaged_norm = 0.0
        elif first != self._norm:
            limits = torch.finfo(proxy.dtype)
            if abs(second - first * _RATIO) > 4 * limits.eps * abs(second) + limits.tiny:
                raise refused(
                    "the script changed the gradient of an embedding table in another way than by scaling it",
                    hint="use clip_grad_norm_(), or make the change only to the other parameters",
                )
            factor = first / self._norm
            self._averaged, self._own = _scaled(self._averaged, factor), _scaled(self._own, factor)
            self._norm, self._averaged_norm = first, self._averaged_norm and self._averaged_norm * factor

    def check_accumulated(self, proxy: torch.Tensor) -> None:
        """Raises `Refused` if the proxy's gradient has come from `autograd.grad`, and so without rows."""
        if self._incoming and proxy.grad is not None and not proxy.grad.any():
            raise refused(
                "torch.autograd.grad() cannot return the gradient of an embedding table",
                hint="call backward() instead",
            )

    def after_averaging(self, proxy: torch.Tensor, fraction: float) -> None:
        """Called when the proxy's gradient has been averaged, with this worker's fraction of the weight."""
        if fraction:
            self._averaged = self._sum([self._averaged, _scaled(self._own, fraction)])
        self._own = {}
        self._norm = self._averaged_norm = 0.0 if proxy.grad is None else proxy.grad.tolist()[0]

    def current(self, proxy: torch.Tensor, factor: float = 1) -> list[Rows]:
        """Returns this worker's row gradients for each slot, times a factor."""
        self.follow(proxy)
        rows = _scaled(self._sum([self._averaged, self._own]), factor)
        return [rows.get(slot, _NO_ROWS) for slot in range(len(self.dims))]

    def _sum(self, parts: Sequence[_BySlot]) -> _BySlot:
        sums = {slot: rows for part in parts for slot, rows in part.items()}
        if len(sums) < sum(map(len, parts)):
            for slot in sums:
                terms = [part[slot] for part in parts if slot in part]
                ids, values = map(np.concatenate, zip(*terms, strict=True))
                sums[slot] = Rows(*sum_duplicates(ids, values, self.dims[slot]))
        return sums


def _check_only_looked_up(gradient: torch.Tensor) -> None:
    """Lookups give the proxy the gradient -0.0. A penalty on its zeros adds +0.0, which makes it +0.0."""
    if not gradient.signbit().all() or gradient.any():
        raise refused(
            "the loss uses the parameter of an embedding table, as a penalty over model.parameters() does, "
            "which cannot reach its rows",
            hint='skip the parameters whose names end with "proxy", and pass weight_decay= to the table or '
            "penalize the rows that it returns",
        )


def _scaled(rows: _BySlot, factor: float) -> _BySlot:
    if factor == 1 or not rows:
        return rows
    # Loss scaling overflows on purpose.
    with np.errstate(all="ignore"):
        return {slot: Rows(ids, values * np.float32(factor)) for slot, (ids, values) in rows.items()}
