"""Trains a tree of JAX arrays together with other workers."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from . import _launcher
from ._run import Run

__all__ = ["join"]


class join:  # noqa: N801, since it is called like a function
    """Trains these parameters together with the other workers.

    `share = join(params)`; after each step `params = share(params, examples=...)`, and at the end
    `params = share.finish(params)`. `evaluate(params)` returns an accuracy, or numbers by
    name. A process of its own calls it during the training.
    """

    def __init__(self, params: Any, evaluate: Callable[[Any], Any] | None = None) -> None:
        leaves, self._tree = jax.tree_util.tree_flatten_with_path(params)
        self._run = Run(
            {jax.tree_util.keystr(path): np.asarray(leaf) for path, leaf in leaves},
            examples=_launcher.examples,
            evaluate=evaluate and (lambda arrays: evaluate(self._params(arrays))),
        )

    def _params(self, arrays: list[Any]) -> Any:
        # jnp.array copies. Others may keep the memory, which changes with the next values.
        return jax.tree_util.tree_unflatten(self._tree, [jnp.array(array) for array in arrays])

    def __call__(self, params: Any, examples: int, loss: float | None = None) -> Any:
        """Gives what has changed, learned from so many examples, and returns what all have learned."""
        if not self._run.is_alone and self._run.is_due(examples):
            params = self._params(self._run.share_now(self._leaves(params), loss))
        self._run.current = lambda: self._leaves(params)
        return params

    @staticmethod
    def _leaves(params: Any) -> list[Any]:
        return [np.asarray(leaf) for leaf in jax.tree_util.tree_leaves(params)]

    def finish(self, params: Any) -> Any:
        """Waits until every worker has done its part, and returns the result, which is the same for all."""
        return params if self._run.is_alone else self._params(self._run.finish(self._leaves(params)))
