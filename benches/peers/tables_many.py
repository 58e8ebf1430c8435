"""Compares the CPU time of a step with 26 embedding tables and with one table that has as many lookups.

    python benches/peers/tables_many.py [--modes sync,async] [--batch N] [--repeats N]

The time is that of all processes: two workers, their server and the launcher. The layouts have the same rows
and take turns, and each result is the median of the repeats. Requires PyTorch and psutil.
"""

import argparse
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch
from torch import nn

import windlass.torch
from windlass.torch import Embedding, EmbeddingCollection

FIELDS, ROWS, DIM, WORKERS, WARM_UP_STEPS = 26, 10_000, 16, 2, 50
LAYOUTS = {"one": "one table", "collection": "26 tables in a collection", "separate": "26 separate tables"}


class Model(nn.Module):
    """An embedding for each field, and one linear layer."""

    def __init__(self, layout: str) -> None:
        super().__init__()
        self.head = nn.Linear(FIELDS * DIM, 1)
        self.tables: Embedding | nn.ModuleDict
        if layout == "one":
            self.tables = Embedding(FIELDS * ROWS, DIM)
        else:
            tables = {str(field): Embedding(ROWS, DIM) for field in range(FIELDS)}
            self.tables = EmbeddingCollection(tables) if layout == "collection" else nn.ModuleDict(tables)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """Takes ids of the shape [batch, FIELDS]."""
        if isinstance(self.tables, Embedding):
            return self.head(self.tables(ids + ROWS * torch.arange(FIELDS)).flatten(1))
        columns = dict(zip(self.tables, ids.unbind(1), strict=True))
        if isinstance(self.tables, EmbeddingCollection):
            return self.head(torch.cat(list(self.tables(columns).values()), 1))
        return self.head(torch.cat([self.tables[name](column) for name, column in columns.items()], 1))


def cpu_seconds(stage: str) -> float:
    """Waits until all workers are at this stage, and returns the CPU time of the run's processes so far."""
    Path(f"{stage}-{windlass.rank()}").touch()
    while len(list(Path().glob(f"{stage}-*"))) < WORKERS:
        time.sleep(0.01)
    launcher = psutil.Process().parent()
    return sum(sum(process.cpu_times()[:2]) for process in [launcher, *launcher.children(recursive=True)])


def work(layout: str, batch: int, steps: int) -> None:
    """Prints the CPU time for one step of one worker, after every row has been trained."""
    torch.set_num_threads(1)
    model = Model(layout)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    windlass.torch.join(model, optimizer)

    def train(ids: torch.Tensor) -> None:
        optimizer.zero_grad()
        (model(ids) - ids[:, :1] % 2).square().mean().backward()
        optimizer.step()

    train(torch.arange(windlass.rank(), ROWS, WORKERS)[:, None].expand(-1, FIELDS))
    times = []
    for stage, count in ("warm", WARM_UP_STEPS), ("done", steps):
        for _ in range(count):
            train(torch.randint(ROWS, (batch, FIELDS)))
        times.append(cpu_seconds(stage))
    print(f"CPU seconds per step: {(times[1] - times[0]) / (WORKERS * steps):.6f};", flush=True)


def milliseconds_per_step(mode: str, layout: str) -> float:
    """Runs this script under the launcher, in an empty directory."""
    launcher = f"windlass train --workers {WORKERS} --servers 1 --mode {mode} --".split()
    command = [*launcher, sys.executable, str(Path(__file__).resolve()), *sys.argv[1:], "--worker", layout]
    with tempfile.TemporaryDirectory() as directory:
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=600)
    found = re.search(r"CPU seconds per step: (\S+?);", done.stdout)
    if found is None:
        sys.exit(f"error: {command} failed:\n{done.stderr}")
    return 1000 * float(found[1])


def main() -> None:
    """Prints the CPU time of each layout."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--modes", default="sync,async")
    parser.add_argument("--batch", type=int, default=256, help="the examples in one step of a worker")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=500, help="the timed steps of each worker")
    parser.add_argument("--worker", choices=LAYOUTS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        return work(args.worker, args.batch, args.steps)
    for mode in args.modes.split(","):
        rounds = [[milliseconds_per_step(mode, layout) for layout in LAYOUTS] for _ in range(args.repeats)]
        baseline = statistics.median(times[0] for times in rounds)
        for name, times in zip(LAYOUTS.values(), zip(*rounds, strict=True), strict=True):
            median, spread = statistics.median(times), f"{min(times):.2f} to {max(times):.2f}"
            print(f"{mode:6} {name:26} {median:6.2f} ms of CPU per step ({spread}), {median / baseline:.2f}x")


if __name__ == "__main__":
    main()
