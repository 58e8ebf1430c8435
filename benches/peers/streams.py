"""Measures what a split stream costs per batch, compared with its bare DataLoader.

Usage: windlass train --workers 2 --servers 1 [--mode MODE] -- python streams.py

The same run trains on both in turn, and times both the loading and the whole step.
"""

import random
import time
from collections.abc import Callable, Iterable, Iterator

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

import windlass.torch

BATCHES, BATCH_SIZE, REPETITIONS = 500, 32, 5
NOISES: dict[str, Callable[[], object]] = {
    "none": int,
    "random": lambda: random.random(),
    "numpy": lambda: np.random.randn(4),
    "torch": lambda: torch.randn(4),
}


class Stream(IterableDataset[torch.Tensor]):
    """Has other examples on each worker, and draws once for each."""

    def __init__(self, noise: Callable[[], object]) -> None:
        self._noise, self._rows = noise, list(torch.rand(BATCHES * BATCH_SIZE, 4) + windlass.rank())

    def __iter__(self) -> Iterator[torch.Tensor]:
        for row in self._rows:
            self._noise()
            yield row


def time_epoch(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, loader: Iterable[torch.Tensor]
) -> list[float]:
    """Returns the CPU time of loading a batch, and the wall time of a step, as means in milliseconds."""
    started, loading = time.perf_counter(), -time.thread_time()
    for batch in loader:
        loading += time.thread_time()
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        loading -= time.thread_time()
    return [
        seconds * 1000 / BATCHES for seconds in (loading + time.thread_time(), time.perf_counter() - started)
    ]


def main() -> None:
    """Prints the medians for each kind of noise."""
    for name, noise in NOISES.items():
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.001)
        bare = DataLoader(Stream(noise), BATCH_SIZE)
        joined = windlass.torch.join(model, optimizer, bare, partition=False)
        times = np.array([time_epoch(model, optimizer, loader) for loader in [bare, joined] * REPETITIONS])
        base, extra = np.median(times[::2], axis=0), np.median(times[1::2] - times[::2], axis=0)
        print(
            f"noise {name}: loading {base[0]:.2f} + {extra[0]:.2f} ms, step {base[1]:.2f} + {extra[1]:.2f} ms"
        )
        windlass.torch.finish(model)


if __name__ == "__main__":
    main()
