"""Reads generated streams that shuffle, subsample, split and add noise, under Windlass or under torchrun.

Usage: stream_cases.py START_METHOD SEED... The start method "none" reads them without loader processes.
"""

import itertools
import json
import os
import random
import sys
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import windlass.torch

ROWS, EPOCHS = 96, 2
# Subsampling never drops these rows.
ALWAYS_KEPT = range(0, ROWS, 2)
PERMUTATIONS = {
    "python": lambda count: random.sample(range(count), count),
    "numpy": lambda count: np.random.normal(size=count).argsort(),
    "torch": lambda count: torch.randperm(count).tolist(),
}
# Each of these two is a call site of its own, but they call the same function.
UNIFORM = {
    "python": (lambda: random.random(), lambda: random.random()),
    "numpy": (lambda: np.random.rand(), lambda: np.random.rand()),
    "torch": (lambda: torch.rand(()).item(), lambda: torch.rand(()).item()),
}
COINS = {
    "python": lambda: random.random() < 0.5,
    "numpy": lambda: np.random.binomial(1, 0.5),
    "torch": lambda: torch.bernoulli(torch.tensor(0.5)),
}
NOISES = {
    "python": lambda: random.gauss(0, 1),
    "numpy": lambda: np.random.randn(),
    "torch": lambda: torch.randn(()).item(),
}
PERMUTATIONS |= {f"uniform {name}": permute for name, permute in PERMUTATIONS.items()}
COINS |= {f"uniform {name}": lambda draw=draw: draw() < 0.5 for name, (draw, _) in UNIFORM.items()}
NOISES |= {f"uniform {name}": draw for name, (_, draw) in UNIFORM.items()}


def position():
    if windlass.is_alone():
        return int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    return windlass.rank(), windlass.world_size()


def shuffle(rows, library):
    rows = list(rows)
    return (rows[index] for index in PERMUTATIONS[library](len(rows)))


def shuffle_chunks(rows, library):
    while chunk := list(itertools.islice(rows, 12)):
        yield from shuffle(chunk, library)


def subsample(rows, library):
    return (row for row in rows if row in ALWAYS_KEPT or COINS[library]())


def noise(rows, library):
    for row in rows:
        NOISES[library]()
        yield row


def uneven_noise(rows, library):
    for row in rows:
        for _ in range(row % 3):
            NOISES[library]()
        yield row


def noise_with_a_temporary_seed(rows, library):
    for row in rows:
        python, numpy = random.getstate(), np.random.get_state()
        with torch.random.fork_rng(devices=[]):
            {"python": random.seed, "numpy": np.random.seed, "torch": torch.manual_seed}[library.split()[-1]](
                row
            )
            NOISES[library]()
        random.setstate(python)
        np.random.set_state(numpy)
        yield row


def states():
    return random.getstate(), np.random.get_state(), torch.get_rng_state()


def restore(python, numpy, pytorch):
    random.setstate(python), np.random.set_state(numpy), torch.set_rng_state(pytorch)


def saved_states(rows, _):
    for row in rows:
        states()
        yield row


def states_saved_by_rank_0(rows, library):
    return rows if position()[0] else saved_states(rows, library)


def undone_noise(rows, library):
    for row in rows:
        saved = states()
        NOISES[library]()
        restore(*saved)
        yield row


def repeated_noise(rows, library):
    for row in rows:
        saved, first = states(), NOISES[library]()
        restore(*saved)
        assert NOISES[library]() == first
        yield row


def split(rows, _):
    rank, size = position()
    return itertools.islice(rows, rank, None, size)


STATE_STAGES = [
    noise_with_a_temporary_seed,
    saved_states,
    states_saved_by_rank_0,
    undone_noise,
    repeated_noise,
]


class Stream(IterableDataset):
    def __init__(self, stages):
        self.stages = stages

    def __iter__(self):
        process = get_worker_info()
        rows = iter(
            np.array_split(range(ROWS), process.num_workers)[process.id].tolist() if process else range(ROWS)
        )
        for stage, library in self.stages:
            rows = stage(rows, library)
        return rows


def generate(seed):
    """Returns a stream's stages, who splits it, and the options of its loader's processes."""
    rng = random.Random(seed)
    if seed < 0:
        # Worker 0 handles its first row before any coin is tossed, and the others afterwards.
        library = rng.choice(list(NOISES))
        return [(subsample, library), (split, None), (STATE_STAGES[seed], library)], "declared", {}
    kinds = [shuffle, shuffle_chunks, subsample, noise, uneven_noise, *rng.sample(STATE_STAGES, 2)]
    libraries = rng.sample(list(NOISES), rng.randint(1, 3))
    before, after = (
        [(rng.choice(kinds), rng.choice(libraries)) for _ in range(rng.randint(1, 2))] for _ in "ab"
    )
    splitter = ["declared", "windlass", "declared", "undeclared"][seed % 4]
    stages = before + after if splitter == "windlass" else [*before, (split, None), *after]
    return stages, splitter, {"num_workers": rng.choice([1, 1, 2]), "persistent_workers": rng.random() < 0.7}


def read(method, seed):
    stages, splitter, options = generate(seed)
    random.seed(seed), np.random.seed(abs(seed)), torch.manual_seed(seed)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options = {} if method == "none" else options | {"multiprocessing_context": method}
    loader = DataLoader(Stream(stages), 8, **options)
    loader = windlass.torch.join(model, optimizer, loader, partition=splitter != "declared")
    epochs = []
    for _ in range(EPOCHS):
        batches = []
        for rows in split(loader, None) if splitter == "windlass" and windlass.is_alone() else loader:
            model(rows[:, None].sqrt()).mean().backward()
            optimizer.step()
            # A filler is the previous batch again, and has no weight.
            if not batches or rows is not batches[-1]:
                batches.append(rows)
        epochs.append(torch.cat(batches).tolist())
    windlass.torch.finish(model)
    return epochs


if __name__ == "__main__":
    seen = [read(sys.argv[1], int(seed)) for seed in sys.argv[2:]]
    Path(f"{'torchrun' if windlass.is_alone() else 'windlass'}-{position()[0]}.json").write_text(
        json.dumps(seen)
    )
