"""Edits of a model's constants and of its structure are noticed, although a step does not read them all."""

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from windlass._state._unchanged import Unchanged  # noqa: E402
from windlass.torch._model._replica import TorchReplica  # noqa: E402


class Counting(TorchReplica):
    hashed = 0

    def checksums(self, names):
        self.hashed += len(names)
        return super().checksums(names)


def watched_model():
    model = nn.Sequential(nn.BatchNorm1d(300))
    model.register_buffer("mask", torch.ones(300, 200).T)
    unchanged = Unchanged(replica := Counting([model], []), ["mask", "0.running_mean"])
    for _ in range(8):
        assert not unchanged.edited(is_every_step=True)
    return model, replica, unchanged


def test_a_step_hashes_no_constant():
    _, replica, unchanged = watched_model()
    before = replica.hashed
    assert not any(unchanged.edited(is_every_step=True) for _ in range(7)) and replica.hashed == before


@pytest.mark.parametrize(
    ("edit", "name"),
    [
        ("model.mask[7, 7] = 0", "mask"),
        ("model.mask.data.mul_(2)", "mask"),
        ("model.mask.data = model.mask.tril()", "mask"),
        ("model.mask = model.mask.tril()", "mask"),
        ("model(torch.randn(2, 300))", "0.running_mean"),
    ],
)
def test_an_edit_is_noticed_in_the_next_step(edit, name):
    model, _, unchanged = watched_model()
    exec(edit, {"model": model, "torch": torch})
    assert unchanged.edited(is_every_step=True) == [name]


def test_an_edit_of_one_element_through_data_is_noticed_later_or_by_a_complete_check():
    model, _, unchanged = watched_model()
    model.mask.data[7, 7] = 0
    assert unchanged.edited() == ["mask"]
    assert ["mask"] in [unchanged.edited(is_every_step=True) for _ in range(8)]


@pytest.mark.parametrize(
    "change",
    [
        "model.append(nn.Linear(1, 1))",
        "del model[0]",
        "model[1][0].bias = None",
        "model[1][0].weight = nn.Parameter(torch.ones(2, 2))",
        "model[1].scale = nn.Parameter(torch.ones(1))",
        "model[1][0] = nn.Linear(2, 2)",
        "nn.utils.parametrizations.weight_norm(model[1][0])",
    ],
)
def test_the_parameters_follow_the_structure(change):
    model = nn.Sequential(nn.Linear(2, 2), nn.Sequential(nn.Linear(2, 2)))
    replica = TorchReplica([model], [])
    assert replica.parameters() is replica.parameters()
    exec(change, {"model": model, "nn": nn, "torch": torch})
    assert [(n, id(p)) for n, p in replica.parameters().items()] == [
        (n, id(p)) for n, p in model.named_parameters()
    ]
