"""Nodes that have another script, other arguments or other data than rank 0 are noticed."""

import collections
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from studies import reserve_address
from workspace import requires

from windlass._runtime import _fingerprint

SCRIPT = """
import pathlib, numpy as np, windlass, settings
files = windlass.shard(pathlib.Path("files.txt").read_text().split())
run = windlass.join({"w": np.zeros(200, np.float32)})
for _ in files:
    run.share(run.arrays(), examples=1)
run.finish()
"""
FILES = [f"{number}.png" for number in range(10)]


class Nodes:
    """Two nodes with a directory each, which meet at an address."""

    def __init__(self, workspace):
        self.workspace, self.address = workspace, reserve_address(workspace)
        workspace.run("windlass", "identities", "--out", "ids", "--servers", 1, "--workers", 2)
        for rank in range(2):
            (workspace.path / f"node{rank}").mkdir()
            files = " ".join(f"/disk{rank}/{name}" for name in FILES)
            self.write(rank, {"train.py": SCRIPT, "settings.py": "", "config.toml": "", "files.txt": files})

    def write(self, rank, files):
        for name, text in files.items():
            (self.workspace.path / f"node{rank}" / name).write_text(text)

    def start(self, rank, run="runs/a", argument="config.toml"):
        flags = f"--workers 2 --servers 1 --coordinator {self.address} --identity ../ids".split()
        command = ["windlass", "join", run, *flags, "--", sys.executable, "train.py", argument]
        return self.workspace.start("env", "-C", f"node{rank}", *command, env={"WINDLASS_RANK": str(rank)})


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("files", "command", "warning"),
    [
        ({"train.py": SCRIPT + "# old"}, {}, "copy of train.py on worker 1"),
        ({"settings.py": "LR = 1"}, {}, "copy of settings.py on worker 1"),
        ({"config.toml": "lr = 1"}, {}, "copy of config.toml on worker 1"),
        ({"files.txt": " ".join(reversed(FILES))}, {}, "is in another order"),
        ({}, {"argument": "other"}, "`other` on worker 1, but `config.toml` on worker 0"),
        ({}, {"run": "runs/earlier"}, "started for the run earlier, but has joined a"),
    ],
    ids=["script", "module", "config", "order", "arguments", "run"],
)
def test_both_nodes_warn_about_a_difference(workspace, files, command, warning):
    nodes = Nodes(workspace)
    nodes.write(1, files)
    for process in [nodes.start(0), nodes.start(1, **command)]:
        errors = process.finish().stderr
        assert warning in errors and errors.count("warning:") == 1


def test_equal_nodes_get_no_warning_and_each_remembers_that_the_run_is_complete(workspace):
    nodes = Nodes(workspace)
    for process in [nodes.start(0), nodes.start(1)]:
        assert "warning" not in process.finish().stderr
    for rank in 1, 0:
        assert "runs/a is complete" in nodes.start(rank).finish().stdout


@pytest.mark.parametrize(
    ("command", "warnings"),
    [
        ("a --lr 0.1", []),
        ("a", []),
        ("b --lr 0.2 --mode async", ["started for the run b", "`--lr` has no", "`--mode` has no"]),
    ],
)
def test_a_node_of_a_built_in_model_warns_if_its_command_is_for_another_run(workspace, command, warnings):
    flags = f"--model softmax --epochs 0.05 --workers 2 --servers 1 --coordinator {Nodes(workspace).address}"
    first, second = (
        workspace.start(
            *f"windlass join node{rank}/{own} {flags} --identity ids".split(),
            env={"WINDLASS_RANK": str(rank)},
        )
        for rank, own in enumerate(["a --lr 0.1", command])
    )
    first.finish()
    errors = second.finish().stderr
    assert errors.count("warning:") == len(warnings) and all(warning in errors for warning in warnings)
    assert (workspace.path / "node1" / command[0] / "complete").exists() == (not warnings)


@pytest.mark.ci
@requires("datasets")
def test_a_fingerprint_shows_the_order_of_a_hugging_face_dataset():
    import datasets

    data = datasets.Dataset.from_dict({"text": FILES}).with_transform(lambda _: 1 / 0)
    first, same, other = (_fingerprint.of_dataset(data.shuffle(seed)) for seed in (1, 1, 2))
    assert _fingerprint.are_equal(first, same) and not _fingerprint.are_equal(first, other)


class Folder:
    def __init__(self, samples):
        self.samples, self.classes = samples, ["cat", "dog"]

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        raise AssertionError("no example may be loaded")


@pytest.mark.parametrize(
    "build",
    [
        lambda rows: rows,
        lambda rows: rows.astype(np.float16)[:, None] / 7,
        lambda rows: pd.DataFrame({"text": [f"row {row}" for row in rows], "label": 1}),
        lambda rows: Folder([(Path(f"/data/{row}.png"), 0) for row in rows]),
        lambda rows: Folder([collections.OrderedDict(tokens=[row, 1]) for row in rows.tolist()]),
    ],
)
def test_a_fingerprint_shows_the_order_of_the_examples(build):
    rows = np.arange(1000)
    first, same, other = (_fingerprint.of_dataset(build(r)) for r in (rows, rows.copy(), np.roll(rows, 1)))
    assert _fingerprint.are_equal(first, same) and not _fingerprint.are_equal(first, other)


def test_a_fingerprint_tolerates_rounding():
    data = np.random.default_rng(0).normal(size=(100, 5)).astype(np.float32)
    assert _fingerprint.are_equal(*map(_fingerprint.of_dataset, [data, np.nextafter(data, np.inf)]))
