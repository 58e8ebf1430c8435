"""The processes of a DataLoader are not forked on macOS, or from Python 3.14 on."""

import random

import numpy as np
import pytest
from workspace import requires

pytestmark = requires("torch")

METHODS = [
    "fork",
    pytest.param("spawn", marks=pytest.mark.ci),
    pytest.param("forkserver", marks=pytest.mark.slow),
]

STREAM = """
import json, random, numpy as np, torch, windlass.torch
from torch.utils.data import DataLoader, IterableDataset
SIZE, at_module_level = windlass.world_size(), np.random.default_rng()

class Stream(IterableDataset):
    def __init__(self):
        self.unseeded, self.by_rank = random.Random(), random.Random(windlass.rank())
        self.function = torch.nn.functional.dropout
    def __iter__(self):
        rows = torch.randperm(48).tolist()
        for generator in random, random.Random(), np.random.default_rng(), at_module_level, self.unseeded:
            generator.shuffle(rows)
        for row in rows[windlass.rank() :: SIZE]:
            yield np.array([row, self.by_rank.random(), np.random.rand()])

def seed_by_rank(_):
    np.random.seed(windlass.rank())

if __name__ == "__main__":
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    processes = dict(num_workers=1, worker_init_fn=seed_by_rank, multiprocessing_context="METHOD")
    loader = DataLoader(Stream(), 4, **processes)
    seen = []
    for batch in windlass.torch.join(model, optimizer, loader, partition=False):
        model(batch.float()).mean().backward()
        optimizer.step()
        seen += batch.tolist()
    assert loader.worker_init_fn is seed_by_rank
    json.dump(seen, open(f"seen-{windlass.rank()}.json", "w"))
"""


@pytest.mark.first(1)
@pytest.mark.parametrize("method", METHODS)
def test_a_split_stream_shuffles_alike_and_keeps_its_seeds_by_rank(workspace, method):
    errors = workspace.train(STREAM.replace("METHOD", method), "--workers 2 --servers 1").stderr
    seen = np.array([workspace.json(f"seen-{rank}.json") for rank in range(2)])
    assert (
        sorted(seen[:, :, 0].flat) == list(range(48)) and "warning:" not in errors and "note:" not in errors
    )
    for rank in range(2):
        python, numpy = random.Random(rank), np.random.RandomState(rank)
        assert seen[rank, :, 1:].tolist() == [[python.random(), numpy.rand()] for _ in range(24)]


UNCHANGED = """
import json, os, torch
from torch.utils.data import DataLoader, DistributedSampler

class Augmented:
    __len__ = lambda self: 48
    def __getitem__(self, row):
        import windlass  # This must leave the seed of the process alone.
        return torch.tensor([row, torch.rand(()), windlass.rank()])

if __name__ == "__main__":
    model, order = torch.nn.Linear(3, 1), dict(shuffle=True)
    if {has_group}:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
        order = dict(sampler=DistributedSampler(Augmented()))
    optimizer, seen = torch.optim.SGD(model.parameters(), 0.001), []
    for batch in DataLoader(Augmented(), 4, num_workers=1, multiprocessing_context="{method}", **order):
        model(batch).mean().backward()
        optimizer.step()
        seen += batch.tolist()
    json.dump(seen, open(f"seen-{{os.environ['RANK']}}.json", "w"))
"""


@pytest.mark.first(2)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("has_group", [False, True], ids=["plain", "ddp"])
def test_an_unchanged_script_gets_each_example_once_with_its_own_noise(workspace, method, has_group):
    python, script = workspace.write(UNCHANGED.format(method=method, has_group=has_group))
    done = workspace.run("windlass", "train", "--workers", 2, "--", python, "-m", "windlass", script)
    rows, noise, ranks = np.concatenate([workspace.json(f"seen-{rank}.json") for rank in range(2)]).T
    assert sorted(rows) == list(range(48)) and len(set(noise)) == 48 and list(ranks) == [0] * 24 + [1] * 24
    assert "warning:" not in done.stderr and "note:" not in done.stderr


def test_a_child_that_runs_the_script_again_fails_instead_of_hanging(workspace):
    source = """
    import multiprocessing, numpy as np, windlass
    run = windlass.join({"w": np.zeros(2)})
    child = multiprocessing.get_context("spawn").Process()
    child.start(), child.join()
    run.share([np.ones(2)], examples=1)
    """
    assert 'hint: train under `if __name__ == "__main__":`' in workspace.train(source, "--workers 1").stderr
