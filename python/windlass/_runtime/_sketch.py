"""Samples examples by their hashes, which shows whether two workers have the same ones at other positions.

A fingerprint shows only that data differs, as it may on purpose or through random augmentations. Here, every
worker samples the examples with the smallest hashes, and so the same ones wherever they are.
"""

import itertools
import math
import os
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, TypedDict

import numpy as np
from numpy.typing import NDArray

from .._state._devices import as_array
from .._state._objects import is_instance
from ._fingerprint import columns_of_batch, is_array, is_table, parts_of

Integers = NDArray[np.int64]

_NUMBERS = (int, float, np.number)
_SAMPLE_SIZE = 128
# These bound the time for a dataset to a few seconds. Only its first rows are hashed, and a part of each.
_ROWS_MAX, _ELEMENTS_MAX, _ROW_ELEMENTS_MIN, _PARTS_MAX, _DEPTH_MAX = 1 << 17, 1 << 22, 16, 16, 6
# Every row of a larger file would have to be read from disk.
_MAPPED_BYTES_MAX = 1 << 30
# Fewer moved examples in a sample may be a coincidence.
_MOVED_MIN = 12


class Sketch(TypedDict):
    """A sample of some examples."""

    # The hash and the position of each sampled example.
    sample: list[tuple[int, int]]
    # A hash of all examples that does not depend on their order, or None if there are too many.
    contents: int | None


def of_dataset(dataset: Any) -> Sketch:
    """Samples a dataset. Like its fingerprint, this loads no example."""
    rows = np.arange(min(len(dataset), _ROWS_MAX))
    return of_hashes(_hash_examples(dataset, rows), is_complete=len(rows) == len(dataset))


def hash_batch(batch: Any) -> Integers:
    """Returns a hash of each example, or none if the batch's tensors differ in length."""
    columns = list(itertools.islice(columns_of_batch(batch), _PARTS_MAX))
    if len(set(map(len, columns))) != 1:
        return _join([])
    return _join([_hash_rows(column, np.arange(len(column))) for column in columns])


def of_hashes(hashes: Integers, is_complete: bool) -> Sketch:
    """Samples the examples with these hashes."""
    positions = np.argsort(hashes, kind="stable")[:_SAMPLE_SIZE]
    sample = list(zip(hashes[positions].tolist(), positions.tolist(), strict=True))
    return {"sample": sample, "contents": int(hashes.sum()) if is_complete else None}


def have_moved_examples(first: Sketch, second: Sketch) -> bool:
    """Whether many examples occur in both at different positions.

    Independent draws from few possible examples, such as labels, coincide too. They do so between two workers
    only about as often as within each of them together.
    """
    ours, theirs = dict(first["sample"]), dict(second["sample"])
    repeats = len(first["sample"]) - len(ours) + len(second["sample"]) - len(theirs)
    moved = sum(ours[example] != theirs[example] for example in ours.keys() & theirs.keys())
    return moved >= _MOVED_MIN + 2 * repeats


def _hash_examples(dataset: Any, rows: Integers) -> Integers:
    return _join(list(itertools.islice(_hash_columns(dataset, len(dataset), rows, _DEPTH_MAX), _PARTS_MAX)))


def _hash_columns(value: Any, length: int, rows: Integers, depth: int) -> Iterator[Integers]:
    """Yields the hashes of these rows, for each column of this length that a value holds."""
    if is_instance(value, "torch.utils.data", "Subset"):
        if len(value) == length:
            indices = as_array(value.indices)
            has_positions = indices.dtype.kind in "iu" and hasattr(value.dataset, "__len__")
            found = (
                _hash_examples(value.dataset, indices[rows].astype(np.int64)) if has_positions else _join([])
            )
            yield found if len(found) else _hash_rows(indices, rows)
    elif is_instance(value, "torch.utils.data", "ConcatDataset"):
        if len(value) == length:
            yield from _hash_concatenation(value, rows)
    elif is_array(value) or is_table(value):
        if value.ndim and len(value) == length:
            if not (isinstance(value, np.memmap) and value.nbytes > _MAPPED_BYTES_MAX):
                yield _hash_rows(value, rows)
    elif isinstance(value, list | tuple | range) and len(value) == length:
        yield _hash_rows(value, rows)
    elif depth and not is_instance(value, "datasets.arrow_dataset", "Dataset"):
        for part in parts_of(value):
            yield from _hash_columns(part, length, rows, depth - 1)


def _hash_concatenation(dataset: Any, rows: Integers) -> Iterator[Integers]:
    hashes, rows = np.zeros(len(rows), np.int64), rows % len(dataset)
    for part, end in zip(dataset.datasets, dataset.cumulative_sizes, strict=True):
        start = end - len(part)
        is_inside = (start <= rows) & (rows < end)
        if is_inside.any():
            if not len(found := _hash_examples(part, rows[is_inside] - start)):
                return
            hashes[is_inside] = found
    yield hashes


def _hash_rows(column: Any, rows: Integers) -> Integers:
    if is_table(column):
        part = column.iloc[rows, :_PARTS_MAX] if column.ndim > 1 else column.iloc[rows]
        column, rows = part.to_numpy(), np.arange(len(rows))
    if is_array(column):
        thinned = _thin(column, max(_ELEMENTS_MAX // max(len(column), 1), _ROW_ELEMENTS_MIN))
        array = as_array(thinned[rows])
        if array.dtype.kind in "biufc":
            return _hash_bytes(array)
        return np.array([_hash(row) for row in array.tolist()], np.int64)
    if len(column) and is_instance(column[0], "torch", "Tensor") and not column[0].is_cpu:
        # Each row would be a download of its own.
        return np.zeros(len(rows), np.int64)
    return np.array([_hash(column[row]) for row in rows.tolist()], np.int64)


def _thin(array: Any, size: int) -> Any:
    """Returns a view with at most this many evenly spaced elements per row."""
    while math.prod(array.shape[1:]) > size:
        longest = 1 + int(np.argmax(array.shape[1:]))
        array = array[(*[slice(None)] * longest, slice(None, None, 2))]
    return array


def _hash(value: Any, depth: int = 3) -> int:
    """Hashes one example, or a part of it."""
    if isinstance(value, str | os.PathLike):
        # The data may be in another directory on each node.
        value = str(value)[-256:].rpartition("/")[2].encode(errors="replace")
    elif isinstance(value, _NUMBERS):
        value = repr(value).encode()
    elif (
        isinstance(value, list)
        and value
        and isinstance(value[0], _NUMBERS)
        and isinstance(value[-1], _NUMBERS)
    ):
        value = repr(value[:: 1 + len(value) // _ROW_ELEMENTS_MIN]).encode()
    elif is_array(value):
        array = as_array(_thin(value[None], 16 * _ROW_ELEMENTS_MIN))
        value = array.tobytes() if array.dtype.kind != "O" else array.reshape(-1).tolist()
    if isinstance(value, bytes):
        return zlib.crc32(value[-4096:])
    parts = parts_of(value)[:_PARTS_MAX] if depth else []
    return zlib.crc32(repr([_hash(part, depth - 1) for part in parts]).encode())


def _hash_bytes(array: NDArray[Any]) -> Integers:
    rows = np.ascontiguousarray(array).reshape(len(array), math.prod(array.shape[1:]))
    return np.fromiter(map(zlib.crc32, rows), np.int64, len(rows))


def _join(columns: Sequence[Integers]) -> Integers:
    """Returns one hash per row, or none without columns."""
    return _hash_bytes(np.stack(columns, axis=1)) if columns else np.empty(0, np.int64)
