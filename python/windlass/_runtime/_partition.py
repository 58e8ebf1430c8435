"""Decides which examples belong to this worker, according to `--partition`."""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._errors import if_script_joins, note, refused
from .._state._devices import as_array
from .._windlass import partition as split_examples
from ._launcher import worker_info

Labels = Callable[[], Any]

# The lengths of the dataset and of this worker's part, for each call to `windlass.shard`.
shards: list[tuple[int, int]] = []
# Whether `--partition` has been applied to any data.
is_applied = False


def rows(length: int, labels: Labels | None = None) -> NDArray[np.int64]:
    """Returns the sorted indices of this worker's examples. `labels` returns one label per example."""
    global is_applied
    rank, size, seed, partition, clients = worker_info()
    is_applied = True
    if partition == "own" or clients == 1:
        return np.arange(length)
    if partition == "iid":
        # Shuffle first: a fixed stride would give workers different classes if the data is periodic.
        return np.sort(np.random.default_rng(seed).permutation(length)[rank % size :: size])
    needs_labels = not partition.startswith("lognormal")
    classes = _classes(length, labels, partition) if needs_labels else np.zeros(length, np.uint32)
    parts = split_examples(partition, classes, seed, clients)
    if unused := length - sum(map(len, parts)):
        note(f"`--partition {partition}` makes equal parts, and omits {unused} of the {length} examples")
    return np.sort(parts[rank]).astype(np.int64)


def _classes(length: int, labels: Labels | None, partition: str) -> NDArray[np.uint32]:
    found = None if labels is None else labels()
    hint = if_script_joins(
        "pass the class of each example as labels= to shard() or join()",
        otherwise="partition the data with windlass.shard(), and pass the class of each example as labels=",
    )
    if found is None:
        raise refused(f"`--partition {partition}` needs the labels of the examples", hint=hint)
    array = as_array(found)
    if array.ndim == 2 and array.shape[1] > 1 and np.all(array.sum(axis=1) == 1):
        array = array.argmax(axis=1)
    is_continuous = array.dtype.kind == "f" and not np.all(array == np.rint(array))
    if array.size != length or is_continuous:
        problem = "are not whole numbers" if is_continuous else f"have the shape {array.shape}"
        raise refused(
            f"`--partition {partition}` needs a class for each of {length} examples, but the labels "
            f"{problem}",
            hint=hint,
        )
    return np.unique(array.reshape(-1), return_inverse=True)[1].astype(np.uint32)


def training_shard() -> tuple[int, int]:
    """Returns the lengths recorded for the largest dataset, or zeros. Smaller ones are for validation."""
    return max(reversed(shards), key=lambda lengths: lengths[0], default=(0, 0))
