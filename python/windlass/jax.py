"""Distributed training of a pytree of JAX arrays."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from . import _launcher
from ._run import Run

__all__ = ["join"]


class join:  # noqa: N801, because it is used like a function
    """Joins the run, and returns a callable that synchronizes the parameters after each step.

    Each worker keeps its own optimizer state. Without the launcher, the parameters pass through unchanged.

    Args:
        params: The initial parameters, as a pytree. A new run starts from those of rank 0. If this worker's
            differ from the run's, its first step is discarded.
        evaluate: A function that takes the pytree and returns an accuracy or a dict of metrics. A separate
            process calls it during training.

    Raises:
        Refused: If the pytree differs between workers, the script has already joined, or the mode is
            federated.
        RunEnded: If the servers cannot be reached.

    Example:
        share = windlass.jax.join(params)
        for x, y in batches:
            params, state = train_step(params, state, x, y)
            params = share(params, examples=len(x))
        params = share.finish(params)
    """

    def __init__(self, params: Any, evaluate: Callable[[Any], Any] | None = None) -> None:
        leaves, self._tree = jax.tree_util.tree_flatten_with_path(params)
        self._run = Run(
            {jax.tree_util.keystr(path): np.asarray(leaf) for path, leaf in leaves},
            examples=_launcher.epoch_examples,
            evaluate=evaluate and (lambda arrays: evaluate(self._unflatten(arrays))),
        )

    def __call__(self, params: Any, examples: int, loss: float | None = None) -> Any:
        """Sends this worker's update, and returns parameters that include the other workers' updates.

        Call this after every step, outside `jax.jit`. With `--sync-every`, it communicates only when a
        synchronization is due.

        Args:
            params: The parameters after the local step.
            examples: The number of examples in the step, which is the update's weight in an average.
            loss: The training loss, for progress reports.

        Returns:
            The pytree to continue training from.

        Raises:
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            params = share(params, examples=64)
        """
        if not self._run.is_alone and self._run.is_due(examples):
            params = self._unflatten(self._run.share_now(_flatten(params), loss))
        self._run.current = lambda: _flatten(params)
        return params

    def finish(self, params: Any) -> Any:
        """Waits for all workers to finish training, and returns the final parameters.

        Args:
            params: This worker's current parameters.

        Returns:
            The final pytree, which is identical on every worker.

        Raises:
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            params = share.finish(params)
        """
        return params if self._run.is_alone else self._unflatten(self._run.finish(_flatten(params)))

    def _unflatten(self, arrays: list[Any]) -> Any:
        # jnp.array always copies. jnp.asarray could alias memory that the next synchronization overwrites.
        return jax.tree_util.tree_unflatten(self._tree, [jnp.array(array) for array in arrays])


def _flatten(params: Any) -> list[Any]:
    return [np.asarray(leaf) for leaf in jax.tree_util.tree_leaves(params)]
