"""Selects a worker's examples by position, from whichever container holds them."""

import itertools
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ._errors import refused, warn
from ._runtime import _agreement, _partition
from ._runtime._launcher import rank, seed, worker_info, world_size
from ._session import session
from ._state._devices import as_array
from ._state._objects import is_instance

Rows = NDArray[np.int64]

_arguments = itertools.count()


def shard(*arrays: Any, labels: Any = None) -> Any:
    """Returns this worker's partition of a dataset.

    The partition depends only on the run's seed, the number of workers and `--partition`. By default, the
    partition is random. Examples are selected by position, so every worker must pass the same data in the
    same order. The run fails if the workers turn out to have shuffled or split the data differently.

    Args:
        *arrays: Data of equal length, such as features and labels. The same rows are taken from each
            argument. An argument may be an array, a tensor, a pandas object, a list, a sparse matrix, a
            map-style PyTorch dataset, a `tf.data.Dataset`, a `keras.utils.PyDataset`, or a dict of such
            objects. A dataset of batches is partitioned into whole batches.
        labels: One class per example, for a `--partition` that depends on labels. Defaults to the dataset's
            `targets`, or else to the second array.

    Returns:
        A tuple with this worker's rows of each argument, or just the rows if you pass one argument. With a
        single worker, the arguments are returned unchanged.

    Raises:
        Refused: If the arguments differ in length or cannot be indexed, or if `--partition` needs labels and
            no labels are available.

    Example:
        x_train, y_train = windlass.shard(x_train, y_train)
    """
    if len(arrays) == 1 and _is_tf_dataset(arrays[0]) and arrays[0].cardinality() < 0:
        return _shard_stream(arrays[0])
    length = _common_length(arrays)
    rows = _partition.rows(length, lambda: _labels(arrays, labels))
    if not any(map(_holds_batches, arrays)):
        _partition.shards.append((length, len(rows)))
    if len(rows) < length:
        for column in _columns(arrays):
            if not (
                _is_tf_dataset(column)
                or _is_py_dataset(column)
                or is_instance(column, "scipy.sparse", "spmatrix", "sparray")
            ):
                _record(column)
        arrays = tuple(_select(array, rows, length) for array in arrays)
    return arrays if len(arrays) > 1 else arrays[0]


def _record(column: Any) -> None:
    """Has the data compared with that of the other workers."""
    key = f"argument {next(_arguments)} of shard"
    _agreement.record("datasets", key, _agreement.describe_dataset(column))
    # A restarted worker may skip later calls, so that the same key means other data, which proves nothing.
    if session.latest is None:
        _agreement.record("examples", key, _agreement.describe_examples(column, is_reshuffled=False))


def _is_tf_dataset(value: Any) -> bool:
    return "tensorflow" in sys.modules and isinstance(value, sys.modules["tensorflow"].data.Dataset)


def _is_py_dataset(value: Any) -> bool:
    return "keras" in sys.modules and isinstance(value, sys.modules["keras"].utils.PyDataset)


def _holds_batches(value: Any) -> bool:
    return _is_py_dataset(value) or (_is_tf_dataset(value) and bool(_stages(value, "Batch")))


def _common_length(arrays: Sequence[Any]) -> int:
    """Returns the number of examples, which all arguments must agree on."""
    columns = list(_columns(arrays))
    if not columns:
        raise refused("shard() was called without data", hint="pass the training data, as in shard(x, y)")
    lengths = [_length(column) for column in columns]
    # Next to an array, a list may hold a model's inputs instead of examples.
    length = next((n for n, c in zip(lengths, columns, strict=True) if not _is_list(c)), max(lengths))
    if any(n != length and not _is_list_of_inputs(c, length) for n, c in zip(lengths, columns, strict=True)):
        raise refused(
            f"the arrays passed to shard() have different lengths: {', '.join(map(str, lengths))}",
            hint="pass arrays with one row per example, or shard each dataset in a separate call",
        )
    return length


def _columns(values: Any) -> Iterator[Any]:
    for value in values:
        if isinstance(value, Mapping):
            yield from _columns(value.values())
        elif value is not None:
            yield value


def _is_list(value: Any) -> bool:
    return isinstance(value, list | tuple)


def _is_list_of_inputs(value: Any, length: int) -> bool:
    """Whether `value` is like the list in `fit([images, captions], labels)`."""
    if not _is_list(value) or len(value) in (0, length):
        return False
    return all(tuple(getattr(item, "shape", ()))[:1] == (length,) for item in value)


def _length(value: Any) -> int:
    length = None
    if _is_tf_dataset(value):
        length = int(value.cardinality())
    elif _is_py_dataset(value):
        length = value.num_batches
    elif hasattr(value, "shape"):
        length = next(iter(value.shape), None)
    elif hasattr(value, "__len__") and hasattr(value, "__getitem__") and not isinstance(value, str | bytes):
        length = len(value)
    if length is None or length < 0 or is_instance(value, "torch.utils.data", "IterableDataset"):
        raise refused(
            f"shard() cannot select examples by position from this {type(value).__name__}",
            hint="pass the arrays, file names or dataset that it reads from, and build it from the result",
        )
    return int(length)


def _select(value: Any, rows: Rows, length: int) -> Any:
    if value is None:
        return None
    if isinstance(value, Mapping):
        return {name: _select(column, rows, length) for name, column in value.items()}
    if _is_list_of_inputs(value, length):
        return _like(value, [_select(column, rows, length) for column in value])
    if is_instance(value, "pandas", "DataFrame", "Series"):
        return value.iloc[rows]
    if is_instance(value, "scipy.sparse", "spmatrix", "sparray"):
        return value.tocsr()[rows].asformat(value.format)
    if is_instance(value, "torch.utils.data", "Dataset"):
        return sys.modules["torch.utils.data"].Subset(value, rows.tolist())
    if is_instance(value, "tensorflow", "Tensor", "RaggedTensor", "Variable"):
        return sys.modules["tensorflow"].gather(value, rows)
    if _is_tf_dataset(value):
        return _select_elements(value, rows, length)
    if _is_py_dataset(value):
        from .keras._dataset import BatchSubset

        return BatchSubset(value, rows.tolist(), seed())
    if type(value).__module__.startswith("datasets."):
        # Indexing a Hugging Face dataset would load the rows into a dict.
        return value.select(rows)
    if hasattr(value, "shape"):
        return value[rows]
    return _like(value, [value[row] for row in rows.tolist()])


def _like(original: Any, items: list[Any]) -> Sequence[Any]:
    return tuple(items) if isinstance(original, tuple) else items


def _stages(dataset: Any, kind: str) -> list[Any]:
    """Returns the stages of a `tf.data` pipeline whose class name contains `kind`."""
    earlier = [stage for source in dataset._inputs() for stage in _stages(source, kind)]
    return [*earlier, dataset] if kind in type(dataset).__name__ else earlier


def _warn_if_order_differs(dataset: Any) -> None:
    if any(stage._seed == 0 and stage._seed2 == 0 for stage in _stages(dataset, "Shuffle")):
        warn(
            "unseeded-shuffle",
            "the dataset passed to shard() is shuffled without a seed, so the workers' partitions overlap",
            hint="call shard() before shuffle(), or pass seed= to shuffle()",
        )


def _select_elements(dataset: Any, rows: Rows, length: int) -> Any:
    tf = sys.modules["tensorflow"]
    _warn_if_order_differs(dataset)
    is_selected = tf.constant(np.isin(np.arange(length), rows))
    selected = dataset.enumerate().filter(lambda row, _: is_selected[row]).map(lambda _, element: element)
    return selected.apply(tf.data.experimental.assert_cardinality(len(rows)))


def _shard_stream(dataset: Any) -> Any:
    """Assigns the elements of a `tf.data.Dataset` of unknown length to the workers in turn."""
    if world_size() == 1:
        return dataset
    if worker_info().partition == "own":
        return dataset
    if worker_info().partition != "iid":
        raise refused(
            "`--partition` needs the length of the dataset passed to shard(), which is unknown",
            hint="call shard() before repeat() and filter(), or on the arrays that the dataset reads from",
        )
    _warn_if_order_differs(dataset)
    return dataset.shard(world_size(), rank() % world_size())


def _labels(arrays: Sequence[Any], labels: Any) -> Any:
    """Returns one label per example, or None if there are none."""
    if any(_holds_batches(a) or (_is_tf_dataset(a) and _stages(a, "Shuffle")) for a in arrays):
        raise refused(
            "`--partition` assigns examples by label, but shard() got a dataset that is batched or shuffled",
            hint="call shard() on the examples, and batch and shuffle the result",
        )
    if labels is None:
        labels = _targets(arrays[0])
    if labels is None and len(arrays) > 1 and not isinstance(arrays[1], Mapping):
        labels = arrays[1]
    return labels


def _targets(dataset: Any) -> Any:
    if is_instance(dataset, "torch.utils.data", "Subset"):
        targets = _targets(dataset.dataset)
        return None if targets is None else as_array(targets)[as_array(dataset.indices)]
    if is_instance(dataset, "torch.utils.data", "TensorDataset") and len(dataset.tensors) > 1:
        return dataset.tensors[1]
    return getattr(dataset, "targets", None)
