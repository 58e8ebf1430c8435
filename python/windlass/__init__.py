"""Distributed training on parameter servers: `windlass train --workers 4 --mode ssp -- python train.py`.

A script joins the run with `windlass.torch.join`, `windlass.keras.Share`, `windlass.jax.join` or, for arrays
from any other library, `windlass.join`. Without the launcher, the same script runs as a single process.
"""

import importlib.metadata
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from . import _launcher
from ._clients import train_clients
from ._errors import refused
from ._launcher import is_alone, rank, seed, size, world_size
from ._notebook import load_ipython_extension
from ._run import Run, log
from ._windlass import Refused, RunEnded, WindlassError

__all__ = [
    "Refused",
    "Run",
    "RunEnded",
    "WindlassError",
    "is_alone",
    "join",
    "load_ipython_extension",
    "log",
    "rank",
    "shard",
    "size",
    "train_clients",
    "world_size",
]

try:
    __version__ = importlib.metadata.version("windlass-ps")
except importlib.metadata.PackageNotFoundError:
    # The package was imported from a source tree that is not installed.
    __version__ = "0+unknown"


def join(
    named: Mapping[str, ArrayLike],
    *,
    examples: int = 0,
    optimizer: str | None = None,
    evaluate: Callable[[list[Any]], Any] | None = None,
) -> Run:
    """Joins the run with a set of named arrays, which all workers then train together.

    Use this with NumPy, or with any library that has no dedicated adapter. A script can join only once.

    Args:
        named: The initial parameters by name. Every worker must pass the same names and shapes. A new run
            starts from the parameters of rank 0.
        examples: The number of examples in one epoch, summed over all workers. It sets how often the model
            is evaluated. Defaults to the length of the arrays last passed to `shard`.
        optimizer: An optimizer for the servers to run, such as `"adam"` or `"adam:beta1=0.8"`. With it, call
            `Run.push` with gradients. Without it, update the arrays yourself and call `Run.share`.
        evaluate: A function that takes the list of arrays and returns an accuracy or a dict of metrics.
            A separate process calls it during training.

    Returns:
        This worker's handle to the run.

    Raises:
        Refused: If `named` is empty or differs between workers, the script has already joined, the mode is
            federated, or `optimizer` is given with `--sync-every` or without the launcher.
        RunEnded: If the servers cannot be reached.

    Example:
        run = windlass.join({"w": np.zeros(4)})
        (w,) = run.arrays()
        for x, y in batches:
            (w,) = run.share([w - 0.1 * gradient(w, x, y)], examples=len(x))
        (w,) = run.finish()
    """
    return Run(named, examples=examples or _launcher.epoch_examples, optimizer=optimizer, evaluate=evaluate)


def shard(*arrays: Any) -> Any:
    """Returns this worker's partition of a dataset.

    The partition is random and depends only on the run's seed and the number of workers.

    Args:
        *arrays: Arrays of equal length, such as features and labels. The same rows are taken from each.

    Returns:
        A tuple with this worker's rows of each array, or just the rows if you pass one array. With a single
        worker, the arrays are returned unchanged.

    Raises:
        Refused: If the arrays differ in length.

    Example:
        x_train, y_train = windlass.shard(x_train, y_train)
    """
    length = len(arrays[0])
    if any(len(array) != length for array in arrays):
        lengths = ", ".join(str(len(array)) for array in arrays)
        raise refused(
            f"the arrays passed to shard() have different lengths: {lengths}",
            hint="pass arrays with one row per example, or shard each dataset in a separate call",
        )
    _launcher.epoch_examples = length
    if world_size() > 1:
        # Shuffle first: a fixed stride would give workers different classes if the data is periodic.
        rows = np.sort(np.random.default_rng(seed()).permutation(length)[rank() :: world_size()])
        arrays = tuple(array[rows] for array in arrays)
    return arrays if len(arrays) > 1 else arrays[0]
