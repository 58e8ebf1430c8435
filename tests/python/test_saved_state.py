"""What a script's checkpoints can hold, and that it comes back unchanged."""

import collections
import dataclasses
import json
import random

import numpy as np
import pytest

import windlass
from windlass._state import _model_file, _objects, _tree

torch = pytest.importorskip("torch")


def round_trip(target, source):
    return _objects.restore(target, _tree.loads(_tree.dumps(_objects.capture(source))))


def test_containers_and_numbers_keep_their_types():
    tree = {1: (float("inf"), None, True), ("a", 2): [b"\0", {3}, 1 << 100], "c": collections.Counter([5, 5])}
    loaded = _tree.loads(_tree.dumps(tree))
    assert loaded == tree
    assert list(loaded["c"].elements()) == [5, 5]


@pytest.mark.parametrize("dtype", ["bool", "uint8", "int64", "bfloat16", "float64", "complex64"])
@pytest.mark.parametrize("shape", [(), (0, 3), (2, 3)])
def test_tensors_are_bitwise_identical(dtype, shape):
    tensor = (100 * torch.rand(shape)).to(getattr(torch, dtype)).t()
    torch.testing.assert_close(_tree.loads(_tree.dumps(tensor)), tensor, atol=0, rtol=0)


def test_truncated_data_and_arbitrary_objects_are_rejected():
    data = _tree.dumps({"w": np.ones(4)})
    for end in range(len(data)):
        with pytest.raises(ValueError):
            _tree.loads(data[:end])
    with pytest.raises(TypeError, match="ndarray cannot be saved"):
        _tree.dumps(np.array([print], object))


def file_with(header):
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + b"\xff" * 16


@pytest.mark.parametrize(
    "tree",
    [
        ["lisp", []],
        ["list", 1],
        ["list", [1], 2],
        {"a": 1},
        ["set", [["list", []]]],
        ["bytes", -1],
        ["array", "<f4", [-1]],
        ["array", "f4,i4", [1]],
        ["scalar", "<U1", []],
        ["array", ">U2", [2]],
        ["tensor", "nn", [1], "cpu"],
        ["tensor", "uint8", [1 << 62], "cpu"],
        ["tensor", "uint8", [0, 1 << 62, 1 << 62], "cpu"],
        ["sparse", 2, ["tensor", "uint8", [2], "cpu"]],
        ["sparse", 1, ["tensor", "bits8", [2], "cpu"]],
    ],
    ids=json.dumps,
)
def test_a_damaged_tree_raises_value_error(tree):
    with pytest.raises(ValueError):
        _tree.loads(file_with({"format": 1, "tree": tree}))


def test_empty_numpy_strings_are_saved():
    tree = [np.str_(""), np.bytes_(b""), b"end"]
    assert _tree.loads(_tree.dumps(tree)) == tree


@pytest.mark.parametrize(
    "header",
    [
        7,
        {"w": {"dtype": "U8", "shape": [-1], "data_offsets": [0, 4]}},
        {"w": {"dtype": "U8", "shape": [4], "data_offsets": [-4, 0]}},
        {"w": {"dtype": "U8", "shape": [4], "data_offsets": [12, 99]}},
    ],
    ids=json.dumps,
)
def test_a_damaged_model_file_is_rejected(tmp_path, header):
    (tmp_path / "model").write_bytes(file_with(header))
    with pytest.raises(_model_file.READ_ERRORS):
        _model_file.read(tmp_path / "model")


@dataclasses.dataclass
class EarlyStopping:
    best: float = float("inf")
    weights: object = None
    history: collections.deque = dataclasses.field(default_factory=lambda: collections.deque(maxlen=2))


def test_objects_are_restored_in_place():
    saved = EarlyStopping(0.5, torch.nn.Linear(2, 1).state_dict())
    saved.history.extend([3, 2, 1])
    fresh = EarlyStopping()
    assert round_trip(fresh, saved) is fresh
    assert (fresh.best, list(fresh.history), fresh.history.maxlen) == (0.5, [2, 1], 2)
    torch.testing.assert_close(fresh.weights, saved.weights)


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (random.Random, lambda generator: generator.random()),
        (np.random.default_rng, lambda generator: generator.random()),
        (np.random.RandomState, lambda generator: generator.random()),
        (torch.Generator().manual_seed, lambda generator: torch.rand((), generator=generator).item()),
    ],
)
def test_generators_continue_their_sequence(make, draw):
    generator = make(1)
    draw(generator)
    saved = _tree.dumps(_objects.capture(generator))
    expected = draw(generator)
    assert draw(_objects.restore(make(2), _tree.loads(saved))) == expected


@pytest.mark.parametrize(
    ("value", "message"), [(0.5, "cannot be restored in place"), ({"batches": iter([])}, "cannot be saved")]
)
def test_state_that_a_restart_would_lose_is_rejected_at_once(value, message):
    with pytest.raises(windlass.Refused, match=f"{message}.*\nhint: "):
        windlass.epochs(3, state=[value])


def test_without_the_launcher_loops_and_means_are_local():
    assert list(windlass.epochs(3)) == list(windlass.steps(3, state=[{}])) == [0, 1, 2]
    assert len(windlass.epochs(3)) == 3
    assert windlass.mean(torch.tensor(0.5, requires_grad=True), weight=7) == 0.5


def test_model_files_agree_with_the_safetensors_package(tmp_path):
    files = pytest.importorskip("safetensors.torch")
    tensors = {"count": torch.tensor(1 << 40), "mask": torch.tensor([True]), "w": torch.rand(2, 3).half()}
    _model_file.write(tmp_path / "ours", {name: tensor.numpy() for name, tensor in tensors.items()})
    torch.testing.assert_close(files.load_file(tmp_path / "ours"), tensors, atol=0, rtol=0)

    from windlass.torch._model._replica import TorchReplica

    saved, model = torch.nn.Linear(3, 2).bfloat16(), torch.nn.Linear(3, 2)
    files.save_file(saved.state_dict(), tmp_path / "theirs")
    _model_file.load_into(TorchReplica([model], []), tmp_path / "theirs", ["weight", "bias"])
    torch.testing.assert_close(model.state_dict(), saved.float().state_dict(), atol=0, rtol=0)
    with pytest.raises(
        windlass.Refused, match=r"bias of shape \[2\], but the model expects \[1\]|weight of shape"
    ):
        _model_file.load_into(TorchReplica([torch.nn.Linear(3, 1)], []), tmp_path / "theirs", [])


@pytest.mark.parametrize("length", [3, 5_000_000])
def test_a_nested_tree_shares_memory_until_it_is_detached(tmp_path, length):
    array = np.zeros(length, np.float32)
    shared = _tree.serialize({"w": array})
    detached = shared.detached(tmp_path)
    array += 1
    loaded = _tree.loads(_tree.dumps([shared, detached, b"end"]))
    assert [_tree.loads(tree)["w"].sum() for tree in loaded[:2]] == [length, 0]
    assert loaded[2] == b"end"
    assert not list(tmp_path.iterdir())
