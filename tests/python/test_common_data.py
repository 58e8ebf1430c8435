"""A run fails if its workers provably repeat or miss examples, and not if their data merely differs."""

import numpy as np
import pandas as pd
import pytest
from workspace import requires

pytestmark = requires("torch")

SCRIPT = """
import numpy as np, torch, windlass.torch
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset
rank = windlass.rank()
own = np.random.default_rng(rank)
x = torch.tensor(np.random.default_rng(9).random((100, 3), np.float32))
order = own.permutation(100)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows
    def __iter__(self):
        return iter(self.rows)
def join(data, **options):
    return windlass.torch.join(model, optimizer, DataLoader(data, 4, **options))
def train(batches, optimizer=optimizer):
    for batch in batches:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
"""
LEAK, ORDER = "train on examples that the other holds out", "in another order"


@pytest.mark.first(2)
@pytest.mark.parametrize(
    ("body", "flags", "error"),
    [
        ("train(join(x[order[:80]], shuffle=True))", "", LEAK),
        pytest.param("train(join(Subset(x, order[:80])))", "--mode async", LEAK, marks=pytest.mark.slow),
        ("train(join(windlass.shard(x[np.sort(order[:80])])))", "--mode fedavg", LEAK),
        ("train(join(x[order]))", "", ORDER),
        pytest.param("train(join(x[order], shuffle=True))", "--mode fedavg", ORDER, marks=pytest.mark.slow),
        ("train(join(windlass.shard(x[order]), shuffle=True))", "", ORDER),
        ("train(join(Stream(x[order])))", "", "streams have examples in common"),
        pytest.param(
            "train(join(Stream(x[order])))",
            "--mode async",
            "streams have examples in common",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_examples_that_repeat_or_go_missing_fail_the_run(workspace, body, flags, error):
    errors = workspace.train(SCRIPT + body, f"--workers 2 --servers 1 {flags}", code=5).stderr
    assert error in errors and "hint: " in errors and not (workspace.path / "run/model.safetensors").exists()


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("body", "warning"),
    [
        ("train(windlass.torch.join(model, optimizer, DataLoader(x[order[:80]], 4), partition=False))", None),
        ("train(join(x[order], shuffle=True))", "[different-data]"),
        ("train(join(Stream(x[own.integers(100, size=100)])))", "[different-streams]"),
    ],
    ids=["declared", "reshuffled in every epoch", "sampled with replacement"],
)
def test_data_may_differ_if_no_example_is_lost(workspace, body, warning):
    errors = workspace.train(SCRIPT + body, "--workers 2 --servers 1").stderr
    assert warning in errors if warning else "warning" not in errors


def test_a_rare_augmentation_by_rank_does_not_make_a_stream_repeat(workspace):
    body = "x[16:] += rank * (torch.arange(84) % 4 == 0)[:, None]\ntrain(join(Stream(x)))"
    workspace.train(SCRIPT + body, "--workers 2 --servers 1")
    assert workspace.summary()["examples"] == 100


def unedited(workspace, body, workers=2, code=0):
    python, script = workspace.write(SCRIPT + body)
    command = f"windlass train --run-dir run --workers {workers} --servers 1 --".split()
    return workspace.run(*command, python, "-m", "windlass", script, code=code).stderr


@pytest.mark.parametrize("batches", ["DataLoader(x, 4)", "(model.train() and b for b in DataLoader(x, 4))"])
def test_training_on_a_loop_that_began_in_evaluation_mode_fails(workspace, batches):
    assert "in evaluation mode" in unedited(workspace, f"model.eval()\ntrain({batches})", code=5)


def test_a_script_may_draw_new_data_for_each_epoch(workspace):
    unedited(workspace, "for _ in range(3):\n    train(DataLoader(x[torch.randperm(100)[:80]], 4))")


ADVERSARIAL = """
train(DataLoader(x, 5))
model.eval()
for batch in DataLoader(x[:8], 4):
    train([batch.requires_grad_()], torch.optim.SGD([batch], 0.1))
"""
OPEN_VALIDATION = """
model.eval()
validation = iter(DataLoader(x, 4))
model.train()
for rows in x[rank::2].split(10):
    next(validation)
    train(rows.split(5))
"""


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("body", "workers"),
    [(ADVERSARIAL, 2), (OPEN_VALIDATION, 2), ("model.eval()\ntrain(DataLoader(x, 4))", 1)],
    ids=["adversarial inputs", "open validation loop", "one worker"],
)
def test_steps_in_evaluation_mode_that_repeat_nothing_succeed(workspace, body, workers):
    assert "warning" not in unedited(workspace, body, workers)


class Files:
    def __init__(self, rows, disk):
        self.samples = [(f"/disk{disk}/{row}.png", row % 2) for row in rows.tolist()]

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        raise AssertionError("no example may be loaded")


class Opaque:
    def __len__(self):
        return 1000


def containers(rows, rank):
    import torch
    from torch.utils.data import ConcatDataset, Subset, TensorDataset

    images = np.random.default_rng(0).integers(256, size=(1000, 1, 28, 28), dtype=np.uint8)
    tensors = TensorDataset(torch.tensor(images[rows]).bfloat16(), torch.tensor(rows % 2))
    return [
        images[rows],
        tensors,
        Subset(tensors, range(len(rows))),
        Subset(Opaque(), torch.tensor(rows)),
        ConcatDataset([Subset(images, rows[:300]), Subset(images, rows[300:])]),
        Files(rows, rank),
        [{"tokens": [row, 1], "image": images[row]} for row in rows.tolist()],
        pd.DataFrame({"text": [f"row {row}" for row in rows], "tags": [["a"]] * len(rows)}),
    ]


def test_a_sketch_tells_another_split_from_another_order():
    from windlass._runtime._sketch import have_moved_examples, of_dataset

    first, second = (np.random.default_rng(seed).permutation(1000)[:800] for seed in (0, 1))
    variants = [
        containers(rows, rank) for rank, rows in enumerate([first, first, first[::-1].copy(), second])
    ]
    for datasets in zip(*variants, strict=True):
        sketch, same, reordered, resplit = map(of_dataset, datasets)
        assert [have_moved_examples(sketch, other) for other in (same, reordered, resplit)] == [0, 1, 1]
        assert sketch["contents"] == reordered["contents"] != resplit["contents"]


@pytest.mark.parametrize(
    "build",
    [
        lambda own, x: own.random((500, 3)),
        lambda own, x: x + own.normal(size=(500, 1)) * (own.random((500, 1)) < 0.5),
        lambda own, x: own.permutation(np.arange(500) % 10),
        lambda own, x: own.integers(10, size=(500, 3)),
        lambda own, x: own.integers(10, size=(30, 2)),
        lambda own, x: x[own.integers(500, size=500)],
    ],
    ids=["own data", "augmented", "labels", "small domain", "few examples", "bootstrap"],
)
def test_a_sketch_takes_no_coincidence_for_a_moved_example(build):
    from windlass._runtime._sketch import have_moved_examples, of_dataset

    x = np.random.default_rng(0).random((500, 3))
    first, *others = (of_dataset(build(np.random.default_rng(seed), x)) for seed in range(1, 100))
    assert not any(have_moved_examples(first, other) for other in others)
