"""Distributed training on parameter servers: `windlass train --workers 4 --mode ssp -- python train.py`.

A script joins the run with `windlass.torch.join`, `windlass.keras.Share`, `windlass.jax.join` or, for arrays
from any other library, `windlass.join`. Without the launcher, the same script runs as a single process.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from numpy.typing import ArrayLike

from . import _windlass
from ._clients import train_clients
from ._declare import declare
from ._loops import epochs, steps
from ._mean import mean
from ._notebook import load_ipython_extension
from ._run import Run
from ._runtime._launcher import is_alone, rank, seed, size, world_size
from ._session import log
from ._shard import shard
from ._windlass import Refused, RunEnded, WindlassError

__all__ = [
    "Refused",
    "Run",
    "RunEnded",
    "WindlassError",
    "declare",
    "epochs",
    "is_alone",
    "join",
    "load_ipython_extension",
    "log",
    "mean",
    "rank",
    "seed",
    "shard",
    "size",
    "steps",
    "train_clients",
    "world_size",
]

__version__ = _windlass.VERSION


def join(
    named: Mapping[str, ArrayLike],
    *,
    examples: int = 0,
    optimizer: str | None = None,
    evaluate: Callable[[list[Any]], Any] | None = None,
    validate: Callable[[list[Any]], Any] | None = None,
    local: str | Sequence[str] = (),
) -> Run:
    """Joins the run with a set of named arrays, which all workers then train together.

    Use this with NumPy, or with any library that has no dedicated adapter. To train again, call `Run.finish`
    and join with arrays of the same shapes.

    Args:
        named: The initial parameters by name. Every worker must pass the same names and shapes. A new run
            starts from the parameters of rank 0.
        examples: The number of examples in one epoch, summed over all workers. This number determines how
            often the model is evaluated, and the length of a federated round. Defaults to the length of the
            largest dataset passed to `shard`.
        optimizer: An optimizer for the servers to run, such as `"adam"` or `"adam:beta1=0.8"`. If you pass an
            optimizer, call `Run.push` with gradients. Otherwise, update the arrays yourself and call
            `Run.share`.
        evaluate: A function that takes the list of arrays and returns an accuracy or a dict of metrics.
            A separate process calls the function during training.
        validate: In federated modes, a function that takes the list of arrays and returns the model's metrics
            on this worker's held-out data, together with the number of examples: `{"accuracy": 0.9}, 500`.
            The function is called on every global model before local training, and on the final model.
        local: In federated modes, the names of the arrays that stay with this worker, such as
            `["head*"]`, where `*` matches any text. These arrays are never sent, but this worker's final
            model includes them.

    Returns:
        This worker's handle to the run.

    Raises:
        Refused: If `named` is empty or differs between workers, or if the previous training is unfinished.
            Also raised if `optimizer` is given with `--sync-every`, in a federated mode or without the
            launcher.
        RunEnded: If the servers cannot be reached.

    Example:
        run = windlass.join({"w": np.zeros(4)})
        (w,) = run.arrays()
        for x, y in batches:
            (w,) = run.share([w - 0.1 * gradient(w, x, y)], examples=len(x))
        (w,) = run.finish()
    """
    return Run(
        named, examples=examples, optimizer=optimizer, evaluate=evaluate, validate=validate, local=local
    )
