"""Expresses each collective of `torch.distributed` as reductions and copies on the servers."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from ..._windlass import Group
from .._model._replica import dtype_name
from ._memory import Bytes

# Up to this size, reducing the whole input is faster than one call for each rank's part.
_SMALL_BYTES = 256 << 10
_FLOATS = ("float16", "bfloat16", "float32", "float64")
_INTEGERS = ("uint8", "int8", "int16", "int32", "int64")
_ARITHMETIC = ("SUM", "AVG", "PRODUCT", "MIN", "MAX")
_BITWISE = ("BAND", "BOR", "BXOR")
# The sum of booleans is their "or".
_OF_BOOLEANS = {"SUM": "MAX", "PRODUCT": "MIN", **{name: name for name in ("MIN", "MAX", *_BITWISE)}}


class Reduction(NamedTuple):
    """An element type and an operation, by the names that the servers know."""

    element: str
    operation: str

    @classmethod
    def of(cls, call: str, op: Any, dtype: torch.dtype) -> "Reduction":
        """Translates a `ReduceOp`. Raises `NotImplementedError` if it does not apply to the dtype."""
        name, element = op_name(op), dtype_name(dtype)
        if dtype == torch.bool and name in _OF_BOOLEANS:
            return cls("uint8", _OF_BOOLEANS[name])
        if dtype.is_complex and name in ("SUM", "AVG"):
            element = dtype_name(dtype.to_real())
        is_known = name in _ARITHMETIC or name in _BITWISE and element in _INTEGERS
        if not (is_known and element in _FLOATS + _INTEGERS):
            raise NotImplementedError(
                f'the backend "windlass" does not support {call} with ReduceOp.{name} on {dtype_name(dtype)}'
            )
        return cls(element, name)


def op_name(op: Any) -> str:
    """Returns a name such as "SUM" for a `ReduceOp` or its type."""
    return str(getattr(op, "op", op).name)


class Call(NamedTuple):
    """One rank's part in a collective. All ranks are global, and `ranks` is in the order of the group."""

    group: Group
    rank: int
    ranks: Sequence[int]
    # What the rank is doing. The servers reject the call unless it is the same on all.
    activity: str

    def reduce(self, data: Bytes, reduction: Reduction, root: int | None = None) -> None:
        """Reduces in place, on the root or else on all ranks."""
        if len(self.ranks) > 1:
            self.group.combine(data, *reduction, None if root is None else [root], self.activity)

    def reduce_scatter(self, out: Bytes, parts: Sequence[Bytes], reduction: Reduction) -> None:
        """Reduces each rank's part into that rank's `out`."""
        own = self.ranks.index(self.rank)
        if sum(map(len, parts)) <= _SMALL_BYTES:
            whole, start = np.concatenate(parts), sum(map(len, parts[:own]))
            self.reduce(whole, reduction)
            out[:] = whole[start : start + len(out)]
            return
        # The input may contain the output, so that must not be written while other parts remain to be sent.
        is_aliased = any(np.may_share_memory(out, part) for part in parts)
        result = np.empty_like(out) if is_aliased else out
        result[:] = parts[own]
        for rank, part in zip(self.ranks, parts, strict=True):
            self.reduce(result if rank == self.rank else part, reduction, rank)
        if is_aliased:
            out[:] = result

    def broadcast(self, data: Bytes, root: int) -> None:
        """Overwrites every rank's data with the root's."""
        is_root = self.rank == root
        self._copy(len(data), 1, data if is_root else None, {} if is_root else {root: data})

    def gather(self, parts: Sequence[Bytes], data: Bytes, root: int | None = None) -> None:
        """Fills the parts with each rank's data, on the root or else on all ranks."""
        outputs = dict(zip(self.ranks, parts, strict=False))
        if outputs:
            # The input may be a view of any part of the output.
            outputs[self.rank][:] = data
            data = outputs.pop(self.rank)
        if root is None and len({len(part) for part in parts}) > 1:
            for rank, part in zip(self.ranks, parts, strict=True):
                self.broadcast(part, rank)
        elif root is None:
            self._copy(len(data), len(self.ranks), data, outputs)
        else:
            self._copy(len(data), len(self.ranks) - 1, None if self.rank == root else data, outputs, root)

    def scatter(self, out: Bytes, parts: Sequence[Bytes], root: int) -> None:
        """Gives each rank its part. Only the root has parts."""
        inputs = dict(zip(self.ranks, parts, strict=False))
        for rank in self.ranks:
            if rank != root:
                self._copy(len(out), 1, inputs.get(rank), {root: out} if rank == self.rank else {}, rank)
        if inputs:
            out[:] = inputs[root]

    def all_to_all(self, outputs: Sequence[Bytes], parts: Sequence[Bytes]) -> None:
        """Sends a part to each rank, and fills an output from each. Only those two ranks know its size."""
        received: dict[int, bytes] = {}
        for rank, part in zip(self.ranks, parts, strict=True):
            if rank != self.rank:
                self.group.gather(part.tobytes(), [rank], self.activity)
                continue
            messages = self.group.gather(b"", [rank], self.activity)
            received = dict(zip(sorted(self.ranks), messages, strict=True)) | {rank: part.tobytes()}
        # The outputs may overlap the parts, so they are written last.
        for rank, out in zip(self.ranks, outputs, strict=True):
            if len(received[rank]) != len(out):
                raise dist.DistBackendError(
                    f"rank {rank} has sent {len(received[rank])} bytes in all_to_all, but rank {self.rank} "
                    f"expects {len(out)}"
                )
            out[:] = np.frombuffer(received[rank], np.uint8)

    def barrier(self) -> None:
        """Waits for all ranks."""
        self._copy(0, 0, None, {})

    def _copy(
        self, size: int, senders: int, data: Bytes | None, outputs: Mapping[int, Bytes], to: int | None = None
    ) -> None:
        if len(self.ranks) > 1:
            receivers = None if to is None else [to]
            # The extension would take empty views of one array for overlapping buffers.
            buffers = [(rank, out if size else out.copy()) for rank, out in outputs.items()]
            self.group.copy(size, senders, data, buffers, receivers, self.activity)
