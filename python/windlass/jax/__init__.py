"""Distributed training of a pytree of JAX arrays."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .. import _errors
from .._errors import refused
from .._runtime._launcher import launcher, launcher_if_training
from ._callback import through_host
from ._training import Training, choose_strategy

__all__ = ["average", "join"]

_latest: Training | None = None


class join:  # noqa: N801, because it is used like a function
    """Joins the run, and returns a callable that the script passes its parameters to after each step.

    A script that also passes its gradients through `average` runs in every mode. In sync mode, such a script
    matches a single process that trains on the concatenation of the workers' batches. Without the launcher,
    the parameters pass through unchanged.

    Args:
        params: The initial parameters, as a pytree. A new run starts from the parameters of rank 0. If this
            worker's parameters may differ from the parameters of rank 0, continue with `share.params`. A
            first step taken from different parameters is discarded.
        evaluate: A function that takes the pytree and returns an accuracy or a dict of metrics. A separate
            process calls the function during training.
        validate: In federated modes, a function that takes the pytree and returns the model's metrics on this
            worker's held-out data, together with the number of examples: `{"accuracy": 0.9}, 500`. The
            function is called on every global model before local training, and on the final model.
        local: In federated modes, the names of the leaves that stay with this worker, such as
            `["*head*"]`, where `*` matches any text. These leaves are never sent, but this worker's final
            model includes them.

    Raises:
        Refused: If the structure or the shapes of the pytree differ between workers.
        RunEnded: If the servers cannot be reached.

    Example:
        share = windlass.jax.join(params)
        params = share.params
        for x, y in share.batches(batches):
            params, state = train_step(params, state, x, y)
            params = share(params, examples=len(x))
        params = share.finish(params)
    """

    def __init__(
        self,
        params: Any,
        evaluate: Callable[[Any], Any] | None = None,
        validate: Callable[[Any], Any] | None = None,
        *,
        local: str | Sequence[str] = (),
    ) -> None:
        global _latest
        _errors.calls_join = True
        link = launcher()
        # These are the parameters while there is no training: without the launcher, and after `finish`.
        self._params = params if link is None else None
        self._training = _latest = None if link is None else Training(link, params, evaluate, validate, local)

    @property
    def params(self) -> Any:
        """The run's parameters as of `join` or the latest step, with rank 0's integers and random keys.

        Returns:
            A pytree like the one that was passed to `join`.

        Example:
            params = share.params
        """
        return self._params if self._training is None else self._training.params()

    def __call__(self, params: Any, examples: int, loss: float | jax.Array | None = None) -> Any:
        """Ends a step, and returns parameters that include the other workers' progress.

        Call this after every step, outside `jax.jit`. The call exchanges parameter updates, unless the step
        has averaged its gradients. With `--sync-every` and in federated modes, the call exchanges updates
        only when a synchronization is due. At a site, and with `validate=`, only `end_round` does.

        Args:
            params: The parameters after the local step. Integers and random keys are returned unchanged.
            examples: The number of examples in the step, which is the update's weight in an average.
            loss: The training loss, for progress reports.

        Returns:
            The pytree to continue training from.

        Raises:
            Refused: If the pytree's shapes differ from the shapes that were passed to `join`, or the workers'
                steps do not match.
            RunEnded: If training has diverged, the run has failed or the servers cannot be reached.

        Example:
            params = share(params, examples=64)
        """
        training = self._running(params)
        return params if training is None else training.step(params, examples, loss)

    def _running(self, params: Any) -> Training | None:
        """Returns the training in progress. Without one, the parameters pass through."""
        if self._training is None:
            self._params = params
        elif self._training.strategy.is_finished:
            raise refused(
                "this training was finished by a later call to join()", hint="use the result of that call"
            )
        return self._training

    def end_round(self, params: Any) -> Any:
        """Passes the parameters that an iteration of the training loop ends with.

        Make this the last call in the body of `windlass.epochs` or `windlass.steps`, after any clipping or
        noise. A site, and a script that passes `validate=`, must call it, and sends its update only here.
        In other scripts, the call marks the end of an epoch.

        Args:
            params: The parameters. Integers and random keys are returned unchanged.

        Returns:
            The pytree to continue training from. If the call has ended a round, it is the next global model.

        Raises:
            Refused: If the script has edited the parameters since its last step, but the edit would not cover
                exactly the update of one round.
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            params = share.end_round(clip_update(params, start))
        """
        training = self._running(params)
        return params if training is None else training.end_round(params)

    def batches(self, iterable: Iterable[Any]) -> Iterator[Any]:
        """Iterates over one epoch of this worker's own batches.

        In sync mode, a worker that runs out of batches repeats its last batch with weight 0 until all workers
        are done. After a restart, the completed batches are skipped. In federated modes, the last batch ends
        the round, unless the script has to call `end_round`.

        Args:
            iterable: The batches, or anything that stands for them, such as arrays of row numbers.

        Returns:
            An iterator over the batches.

        Raises:
            Refused: If this worker has no batch, but other workers have batches.
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            for rows in share.batches(np.array_split(rng.permutation(len(x)), 100)):
                params = share(train_step(params, x[rows], y[rows]), examples=len(rows))
        """
        return iter(iterable) if self._training is None else self._training.batches(iterable)

    def finish(self, params: Any) -> Any:
        """Waits for all workers to finish training, and returns the final parameters.

        Args:
            params: This worker's current parameters. If rank 0 passes parameters that differ from the
                parameters of its last step, the passed parameters become the final parameters. For example,
                rank 0 can pass the best parameters that it has seen.

        Returns:
            The final pytree, which is identical on every worker.

        Raises:
            Refused: If the workers' parameters have drifted apart, or were never shared.
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            params = share.finish(params)
        """
        training = self._training
        if training is not None and not training.strategy.is_finished:
            params = training.finish(params)
        self._training, self._params = None, params
        return params


def average(grads: Any, examples: Any) -> Any:
    """Returns the weighted mean of the gradients over all workers, in sync mode.

    This function works in eager code and under `jax.jit`, `lax.scan` and `lax.cond`. Every worker must make
    the same calls. In other modes and without the launcher, the function returns `grads`, and `share` does
    the communication.

    Args:
        grads: A pytree of gradients, before any clipping. Leaves that are not floating-point pass through.
        examples: The number of examples in this worker's batch, which is this worker's weight in the mean.
            The number may be a traced value.

    Returns:
        A pytree like `grads`, with the same sharding. The result is identical on every worker.

    Raises:
        Refused: If `average` is called under `jax.vmap` or `jax.grad`, or under `jax.pmap` or `shard_map` on
            several devices. Also raised if this worker's initial parameters differ from the run's parameters
            and the script has not read `share.params`.

    Example:
        grads = windlass.jax.average(jax.grad(loss_fn)(params, x, y), examples=len(x))
        updates, state = optimizer.update(grads, state, params)
    """
    link = launcher_if_training()
    if link is None or choose_strategy(link) != "average":
        return grads
    if _latest is not None and _latest.exchange is not None:
        _latest.check_parameters()
    leaves, structure = jax.tree_util.tree_flatten(grads)
    floats = {i: jnp.asarray(leaf) for i, leaf in enumerate(leaves) if _is_float(leaf)}
    try:
        means = through_host(_average_on_host, examples, list(floats.values()))
    except (ValueError, NotImplementedError) as error:
        if "callback" not in str(error).lower():
            raise
        raise refused(
            "windlass.jax.average() cannot be called under jax.vmap or jax.grad",
            hint="call it on the gradients of the whole batch, after these transformations have returned",
        ) from error
    averaged = dict(zip(floats, means, strict=True))
    return jax.tree_util.tree_unflatten(structure, [averaged.get(i, leaf) for i, leaf in enumerate(leaves)])


def _is_float(leaf: Any) -> bool:
    return isinstance(leaf, float) or (hasattr(leaf, "dtype") and jnp.issubdtype(leaf.dtype, jnp.inexact))


def _average_on_host(examples: Any, arrays: list[Any]) -> list[Any]:
    # A compiled step may also run outside a training, for example to warm up.
    if _latest is None or _latest.exchange is None or _latest.strategy.is_finished:
        return arrays
    return _latest.exchange.average_gradients(int(np.asarray(examples)), arrays)
