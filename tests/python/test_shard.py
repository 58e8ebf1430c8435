"""`windlass.shard` selects the same rows, by position, from every kind of container."""

import numpy as np
import pytest
from workspace import requires

import windlass
from windlass._runtime import _launcher, _partition

LENGTH = 23
X, Y = np.arange(2 * LENGTH).reshape(LENGTH, 2), np.arange(LENGTH) % 4
# The rows of worker 1 of 3 with seed 5, as released.
ROWS = np.sort(np.random.default_rng(5).permutation(LENGTH)[1::3])


@pytest.fixture(autouse=True)
def become(monkeypatch):
    """Makes this process worker 1 of 3, and returns a function that changes that."""

    def become(rank=1, size=3, partition="iid"):
        monkeypatch.setattr(
            _launcher, "launcher", lambda: _launcher.WorkerInfo(rank, size, 5, partition, size)
        )

    monkeypatch.setattr(_partition, "shards", [])
    become()
    return become


def test_partitions_are_disjoint_and_complete(become):
    parts = []
    for rank in range(3):
        become(rank)
        parts.append(windlass.shard(np.arange(LENGTH)))
    assert sorted(np.concatenate(parts)) == list(range(LENGTH))
    assert parts[1].tolist() == ROWS.tolist()


def test_a_single_worker_gets_its_arguments_back(become):
    become(0, 1)
    names = list("abc")
    assert windlass.shard(names) is names
    assert all(found is given for found, given in zip(windlass.shard(X, Y), (X, Y), strict=True))


def test_lists_mappings_and_lists_of_inputs():
    files = [f"{row}.png" for row in range(LENGTH)]
    names, numbers, named, inputs, nothing = windlass.shard(files, range(LENGTH), {"x": X}, [X, Y], None)
    assert names == [f"{row}.png" for row in ROWS]
    assert numbers == ROWS.tolist()
    np.testing.assert_equal((named, inputs, nothing), ({"x": X[ROWS]}, [X[ROWS], Y[ROWS]], None))
    assert _partition.training_shard() == (LENGTH, len(ROWS))


@requires("pandas")
def test_pandas_objects_ignore_their_index():
    import pandas as pd

    table = pd.DataFrame(X, index=np.arange(LENGTH)[::-1]).assign(label=Y)
    features, labels = windlass.shard(table.drop(columns="label"), table["label"])
    np.testing.assert_equal((features.to_numpy(), labels.to_numpy()), (X[ROWS], Y[ROWS]))


@pytest.mark.ci
@requires("scipy")
@pytest.mark.parametrize("kind", ["csr_matrix", "coo_matrix", "csc_array"])
def test_sparse_matrices_keep_their_format(kind):
    import scipy.sparse

    matrix = windlass.shard(getattr(scipy.sparse, kind)(X))
    assert type(matrix).__name__ == kind
    np.testing.assert_equal(matrix.toarray(), X[ROWS])


@requires("torch")
def test_pytorch_tensors_and_datasets():
    import torch
    from torch.utils.data import DataLoader, TensorDataset

    dataset = TensorDataset(torch.tensor(X), torch.tensor(Y))
    assert windlass.shard(torch.tensor(X)).tolist() == X[ROWS].tolist()
    assert [x.tolist() for x, _ in windlass.shard(dataset)] == X[ROWS].tolist()
    with pytest.raises(windlass.Refused, match="by position from this DataLoader\nhint:"):
        windlass.shard(DataLoader(dataset))


@pytest.mark.slow
@requires("tensorflow")
def test_tensorflow_tensors_and_datasets(become, capsys):
    import tensorflow as tf

    dataset = tf.data.Dataset.from_tensor_slices((X, {"y": Y}))
    assert windlass.shard(tf.constant(X)).numpy().tolist() == X[ROWS].tolist()
    part = windlass.shard(dataset)
    assert len(part) == len(ROWS)
    assert [x.tolist() for x, _ in part.as_numpy_iterator()] == X[ROWS].tolist()
    stream = windlass.shard(dataset.filter(lambda *_: True))
    assert [x.tolist() for x, _ in stream.as_numpy_iterator()] == X[1::3].tolist()
    windlass.shard(dataset.shuffle(8, seed=1))
    assert "overlap" not in capsys.readouterr().err
    windlass.shard(dataset.shuffle(8))
    assert "overlap" in capsys.readouterr().err
    become(partition="shards:1")
    with pytest.raises(windlass.Refused, match="batched or shuffled"):
        windlass.shard(dataset.batch(2), labels=Y)


class Labeled(list):
    targets = Y.tolist()


@pytest.mark.parametrize(
    "select",
    [
        pytest.param(lambda rows: windlass.shard(rows, Y)[0], id="second array"),
        pytest.param(lambda rows: windlass.shard(rows, np.eye(4)[Y])[0], id="one-hot"),
        pytest.param(lambda rows: windlass.shard(rows, X, labels=Y.astype(str))[0], id="labels"),
        pytest.param(lambda rows: windlass.shard(Labeled(rows)), id="targets"),
    ],
)
def test_partition_by_label(become, select):
    parts = []
    for rank in range(4):
        become(rank, 4, "shards:1")
        parts.append(list(select(np.arange(LENGTH))))
    assert sorted(sum(parts, [])) == list(range(LENGTH))
    # A shard is a contiguous part of the examples sorted by label.
    assert all(np.ptp(Y[part]) <= 1 for part in parts)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "without data"),
        ((X, Y[:5]), "different lengths: 23, 5"),
        (({"a": X, "b": X[:5]},), "different lengths: 23, 5"),
        ((iter(X),), "cannot select examples by position"),
        (("train.csv",), "cannot select examples by position"),
    ],
)
def test_unusable_arguments_are_named(arguments, message):
    with pytest.raises(windlass.Refused, match=f"{message}.*\nhint:"):
        windlass.shard(*arguments)


def test_missing_labels_are_named(become):
    become(partition="shards:1")
    with pytest.raises(windlass.Refused, match="needs the labels"):
        windlass.shard(X)


@pytest.mark.fresh_interpreter
def test_no_other_library_is_imported(workspace):
    script = """
        import sys, windlass
        windlass.shard([1, 2], {"a": [3, 4]})
        assert not {"jax", "keras", "pandas", "scipy", "tensorflow", "torch"} & set(sys.modules)
    """
    workspace.run(*workspace.write(script))
