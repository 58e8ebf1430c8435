"""The model and the data that every script trains, and the record of their steps.

The model is a stack of square residual layers, which learns to map random vectors to zero. `interfaces.py`
passes the size in the environment.
"""

import functools
import importlib
import os
import time

import numpy as np
from numpy.typing import NDArray

WIDTH, LAYERS, STEPS, CLIENTS = (int(os.environ[name]) for name in ("WIDTH", "LAYERS", "STEPS", "CLIENTS"))
WORKERS, BATCH = 2, 16
_STAMPS = os.open(os.environ["STAMPS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def examples(batches: int, seed: int = 0) -> NDArray[np.float32]:
    """Returns the inputs of so many batches."""
    return np.random.default_rng(seed).standard_normal((batches * BATCH, WIDTH), np.float32)


@functools.cache
def rank() -> int:
    """Returns the rank of this process. Windlass sets `RANK` only under `python -m windlass`."""
    return int(os.environ["RANK"]) if "RANK" in os.environ else importlib.import_module("windlass").rank()


def stamp(client: int | None = None) -> None:
    """Records the time at which rank 0 or client 0 has completed a step or a round."""
    if (rank() if client is None else client) == 0:
        os.write(_STAMPS, f"{time.monotonic()}\n".encode())
