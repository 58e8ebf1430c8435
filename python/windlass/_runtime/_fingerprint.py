"""Summarizes a dataset or a batch in a few numbers, which show whether two workers have the same examples.

It reads only the arrays and lists that an object holds. Loading an example could open files that the
processes of a DataLoader must open for themselves, or apply a random augmentation.
"""

import itertools
import math
import numbers
import os
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from .._state._devices import to_host
from .._state._objects import is_instance

# For each column, one number per sampled row, and for a dataset some that cover all rows.
Fingerprint = list[list[float]]
_TEXT = (str, bytes, os.PathLike)

_COLUMNS_MAX, _ROWS_MAX, _ELEMENTS_MAX, _DEPTH_MAX = 16, 32, 1024, 6
# Of a column with more elements or more names, only every n-th row is covered.
_COVERED_ELEMENTS_MAX, _COVERED_NAMES_MAX = 1 << 22, 1 << 17
# Preprocessing may round differently on another CPU.
_TOLERANCE = 1e-4


def of_dataset(dataset: Any) -> Fingerprint:
    """Summarizes the columns of a dataset that have an entry for each example, such as its file names."""
    columns = list(itertools.islice(_dataset_columns(dataset, len(dataset), _DEPTH_MAX), _COLUMNS_MAX))
    samples = _summarize(iter(columns), is_exact=False)
    found = (sample + _of_all_rows(column) for sample, column in zip(samples, columns, strict=True))
    # Fewer digits keep the fingerprint short as text.
    return [[float(f"{number:.7g}") for number in column] for column in found]


def of_batch(batch: Any) -> Fingerprint:
    """Summarizes each tensor of a batch, with no tolerance for rounding."""
    return _summarize(columns_of_batch(batch), is_exact=True)


def checksum(earlier: int, batch: Any) -> int:
    """Extends a checksum by a sample of each tensor's elements, at little cost for a large batch."""
    for column in itertools.islice(columns_of_batch(batch), _COLUMNS_MAX):
        if is_array(column):
            column = column.reshape(-1)[:: 1 + math.prod(column.shape) // _ELEMENTS_MAX]
        number = _number(column.to_numpy() if is_table(column) else column, is_exact=True)
        earlier = zlib.crc32(repr(number).encode(), earlier)
    return earlier


def fields_of(value: Any) -> list[Any]:
    """Returns the first items of a container, or whatever pickle would save of another object."""
    if isinstance(value, Mapping | list | tuple):
        return parts_of(value)
    try:
        return list(value.__reduce_ex__(4)[1:3])
    except Exception:
        return []


def are_close(first: list[float], second: list[float]) -> bool:
    """Whether two columns of fingerprints are the same."""
    pairs = zip(first, second, strict=False)
    return len(first) == len(second) and all(math.isclose(*pair, rel_tol=_TOLERANCE) for pair in pairs)


def are_equal(first: Fingerprint, second: Fingerprint) -> bool:
    """Whether two fingerprints are the same."""
    return len(first) == len(second) and all(map(are_close, first, second))


def is_array(value: Any) -> bool:
    """Whether this is a dense array of NumPy, PyTorch or JAX."""
    is_tensor = is_instance(value, "torch", "Tensor") and not (value.is_sparse or value.is_nested)
    return is_tensor or isinstance(value, np.ndarray) or is_instance(value, "jax", "Array")


def is_table(value: Any) -> bool:
    """Whether this is a DataFrame or a Series."""
    return is_instance(value, "pandas", "DataFrame", "Series")


def parts_of(value: Any) -> list[Any]:
    """Returns the first items of a container, or the attributes of an object that can be indexed."""
    if isinstance(value, Mapping):
        return list(itertools.islice(value.values(), 4 * _COLUMNS_MAX))
    if isinstance(value, list | tuple):
        return list(value[: 4 * _COLUMNS_MAX])
    return list(getattr(value, "__dict__", {}).values()) if hasattr(value, "__getitem__") else []


def columns_of_batch(value: Any, depth: int = 2 * _DEPTH_MAX) -> Iterator[Any]:
    """Yields the arrays of a batch, its lists of strings, and each scalar as a list."""
    if isinstance(value, (*_TEXT, numbers.Real)) or is_array(value) and not value.ndim:
        yield [value]
    elif is_array(value) or is_table(value):
        yield value
    elif isinstance(value, list | tuple) and value and all(isinstance(item, _TEXT) for item in value):
        yield value
    elif depth:
        for part in fields_of(value):
            yield from columns_of_batch(part, depth - 1)


def _dataset_columns(value: Any, length: int, depth: int) -> Iterator[Any]:
    is_sequence = isinstance(value, list | tuple | range) or is_table(value) or is_array(value) and value.ndim
    if is_instance(value, "datasets.arrow_dataset", "Dataset"):
        # This format skips the script's transforms, and decodes no images.
        stored = value.with_format("arrow")
        yield [stored[row].to_pylist() for row in _sampled_rows(len(value))]
    elif is_sequence and len(value) == length:
        yield value
    elif depth and not (is_array(value) or is_table(value)):
        # A subset or a concatenation holds datasets of other lengths.
        if is_instance(value, "torch.utils.data", "Dataset") and hasattr(value, "__len__"):
            length = len(value)
        for part in parts_of(value):
            yield from _dataset_columns(part, length, depth - 1)


def _sampled_rows(length: int) -> list[int]:
    return [int(row) for row in np.linspace(0, length - 1, min(length, _ROWS_MAX))]


def _summarize(columns: Iterator[Any], is_exact: bool) -> Fingerprint:
    def sample(column: Any) -> list[float]:
        rows = _sampled_rows(len(column))
        if is_instance(column, "torch", "Tensor") and not column.is_cpu:
            column = dict(zip(rows, to_host([column[row].detach() for row in rows]), strict=True))
        values = (column.iloc[[row]].to_numpy() if is_table(column) else column[row] for row in rows)
        return [_number(value, is_exact) for value in values]

    return [sample(column) for column in itertools.islice(columns, _COLUMNS_MAX)]


def _of_all_rows(column: Any) -> list[float]:
    """Notices a few swapped rows between the sampled ones, in an array or a list of file names."""
    if isinstance(column, list | tuple):
        rows = column[:: 1 + len(column) // _COVERED_NAMES_MAX]
        names = (row[0] if isinstance(row, list | tuple) and row else row for row in rows)
        text = " ".join(
            os.path.basename(str(name)[-256:]) for name in names if isinstance(name, str | os.PathLike)
        )
        return [_number(text, is_exact=True)]
    if not is_array(column) or not len(column) or math.prod(column.shape[1:]) > _COVERED_ELEMENTS_MAX:
        return []
    part = column[:: 1 + math.prod(column.shape) // _COVERED_ELEMENTS_MAX]
    if is_instance(part, "torch", "Tensor"):
        part = part.detach().cpu()
        part = part.abs().double() if part.is_floating_point() or part.is_complex() else part
    array = np.asarray(part)
    if array.dtype.kind in "biu":
        return [_number(array.tobytes(), is_exact=True)]
    if array.dtype.kind not in "fc":
        return []
    magnitudes = np.nan_to_num(np.log1p(np.abs(array)), posinf=1).sum(tuple(range(1, array.ndim)), np.float64)
    return [
        float(block @ np.linspace(1, 2, len(block))) for block in np.array_split(magnitudes, _ROWS_MAX // 4)
    ]


def _number(value: Any, is_exact: bool, depth: int = _DEPTH_MAX) -> float:
    """Returns a number that is unlikely to be the same for another example."""
    if isinstance(value, bytes):
        return zlib.crc32(value) % 9973
    if isinstance(value, _TEXT):
        # The data may be in another directory on each node.
        return zlib.crc32(os.path.basename(str(value)).encode(errors="replace")) % 9973
    if isinstance(value, numbers.Real | np.bool_) or is_array(value):
        if is_instance(value, "torch", "Tensor"):
            value = value.detach().reshape(-1)[:_ELEMENTS_MAX].cpu()
            value = value.cdouble().resolve_conj() if value.is_floating_point() else value.resolve_conj()
        elements = np.asarray(value).reshape(-1)[:_ELEMENTS_MAX]
        if elements.dtype.kind in ("biufcmMSUV" if is_exact else "biu"):
            return _number(elements.tobytes(), is_exact)
        if elements.dtype.kind in "fc":
            # Without the logarithm, one large feature, such as a timestamp, would hide the others.
            magnitudes = np.nan_to_num(np.log1p(np.abs(elements).astype(np.float64)), posinf=1)
            return float(magnitudes @ np.linspace(1, 2, len(magnitudes)))
        value = elements.tolist()
    parts = parts_of(value) if depth else []
    found = [_number(part, is_exact, depth - 1) for part in parts]
    total = float(np.dot(found, np.linspace(1, 2, len(found))))
    return _number(total, is_exact) if is_exact else total
