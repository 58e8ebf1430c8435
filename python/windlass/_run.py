"""Trains plain arrays, independently of any framework."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from . import _errors, _session
from ._errors import refused, warn, with_hint
from ._runtime import _partition
from ._runtime._connection import ServerOptimizer
from ._runtime._launcher import launcher
from ._session import session
from ._state._conventions import conventions
from ._state._layout import Arrays, flatten
from ._state._replica import Kind, Named, Replica
from ._strategies import Gradients, Strategy, Updates, choose


class _ArrayReplica(Replica):
    """The arrays that the script has passed last. They are replaced, and never written to."""

    is_copy = True

    def __init__(self, named: Mapping[str, ArrayLike]) -> None:
        self.arrays: Named = {name: np.asarray(array) for name, array in named.items()}
        self._types = {name: (array.shape, array.dtype) for name, array in self.arrays.items()}
        self.rounds_parameters = any(name in ("float16", "bfloat16") for name in self.dtypes().values())

    def _all_kinds(self) -> dict[str, Kind]:
        return {
            name: Kind.PARAMETER if dtype.kind in "fcV" or conventions.trains_integers else Kind.EXACT
            for name, (_, dtype) in self._types.items()
        }

    def read(self, names: Collection[str]) -> Named:
        arrays = {name: self.arrays[name] for name in names}
        return {name: a.astype(np.float32) if a.dtype.kind == "V" else a for name, a in arrays.items()}

    def dtypes(self) -> dict[str, str]:
        return {name: dtype.name for name, (_, dtype) in self._types.items()}

    def write(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        self.arrays |= {name: np.array(array, self._types[name][1]) for name, array in arrays.items()}

    def adopt(self, arrays: Sequence[ArrayLike]) -> bool:
        """Takes the script's arrays, and returns whether they differ from the previous ones."""
        before, self.arrays = self.arrays, self.by_name(arrays)
        return any(not np.array_equal(array, before[name]) for name, array in self.arrays.items())

    def by_name(self, arrays: Sequence[ArrayLike]) -> Named:
        """Names the arrays of a call, after checking their number and their shapes."""
        hint = "pass the arrays in the order and with the shapes that join() got"
        if len(arrays) != len(self._types):
            raise refused(f"got {len(arrays)} arrays, but the run has {len(self._types)}", hint=hint)
        named = {}
        for (name, (shape, _)), array in zip(self._types.items(), map(np.asarray, arrays), strict=True):
            # A vector may also be a single row or column.
            if array.squeeze().shape != tuple(size for size in shape if size != 1):
                raise refused(f"{name} has the shape {list(array.shape)} instead of {list(shape)}", hint=hint)
            named[name] = array.reshape(shape)
        return named


class Run:
    """A worker's handle to a run. Create one with `windlass.join`, which describes the arguments.

    Update the arrays locally and call `share`, or call `push` with gradients if the servers run the
    optimizer. Without the launcher, `share` and `finish` return your arrays unchanged.

    Attributes:
        step: The run's step as of the last synchronization. The step is above 0 after a restart or resume.
        is_over: Whether the run has ended, for example because it reached `--target`.

    Example:
        run = windlass.join({"w": w, "b": b})
        w, b = run.arrays()
        for x, y in batches:
            w, b = run.share(train_step(w, b, x, y), examples=len(x))
        w, b = run.finish()
    """

    def __init__(
        self,
        named: Mapping[str, ArrayLike],
        *,
        examples: int = 0,
        optimizer: str | None = None,
        evaluate: Callable[[Arrays], Any] | None = None,
        validate: Callable[[Arrays], Any] | None = None,
        local: str | Sequence[str] = (),
    ) -> None:
        if not named:
            raise refused("there are no parameters to train", hint="pass at least one array to join()")
        _errors.calls_join = True
        link = launcher()
        self._replica = replica = _ArrayReplica(named)
        self._strategy: Strategy | None = None
        # True while the script still holds initial arrays that differ from the run's. A step taken from those
        # is discarded.
        self.needs_initial_sync = False
        if link is None:
            if optimizer is not None:
                raise refused(
                    "optimizer= requires parameter servers, but the script is running without the launcher",
                    hint="start it with `windlass train`, or update the arrays locally and call share()",
                )
            return
        if session.current is not None:
            raise refused(
                "a script can join a run only once, until it has finished that training",
                hint="keep using the first join, or call finish() before you train again",
            )
        if optimizer is not None and (link.takes_local_steps or link.is_federated):
            raise refused(
                "optimizer= cannot be used with `--sync-every` or in federated modes, where workers send "
                "updates",
                hint="remove optimizer= and call share(); choose the outer optimizer with `--optimizer`",
            )
        share = "updates" if optimizer is None else "gradients"
        total, own = _partition.training_shard()
        initial = dict(replica.arrays)
        self._strategy = _session.begin(
            replica,
            choose(link, share, average_obstacle=None, gradients_obstacle=None),
            examples=examples or total,
            own_examples=own if examples in (0, total) else -(-examples // link.size),
            evaluate=None if evaluate is None else lambda: evaluate(list(replica.arrays.values())),
            validate=None
            if validate is None
            else lambda: validate([a.copy() for a in replica.arrays.values()]),
            optimizer=None if optimizer is None else ServerOptimizer(optimizer, {}),
            local=local,
        )
        self._strategy.prepare_in_join()
        self.needs_initial_sync = any(
            not np.array_equal(flatten(initial[name]), flatten(replica.arrays[name]))
            for name in (*self._strategy.variables.names, *replica.local)
        )

    @property
    def is_alone(self) -> bool:
        """Whether the script is running as a single process, without the launcher."""
        return self._strategy is None

    @property
    def step(self) -> int:
        """The run's step as of the last synchronization."""
        return self._strategy.pusher.step if isinstance(self._strategy, Updates | Gradients) else 0

    @property
    def is_over(self) -> bool:
        """Whether the training has finished, or the run has reached its target."""
        return self._strategy is not None and (self._strategy.is_over or self._strategy.is_finished)

    def arrays(self) -> Arrays:
        """Returns the run's parameters as of the last synchronization.

        Call this after joining, so that every worker starts from the same parameters. Otherwise, a first
        step taken from different parameters is discarded.

        Returns:
            The arrays, with the order, shapes and dtypes that were passed to `join`.

        Example:
            w, b = run.arrays()
        """
        self.needs_initial_sync = False
        arrays = self._replica.arrays.values()
        return list(arrays) if self.is_alone else [array.copy() for array in arrays]

    def share(self, arrays: Sequence[ArrayLike], examples: int, loss: float | None = None) -> Arrays:
        """Sends this worker's update, and returns parameters that include the other workers' updates.

        Call this after every local step. With `--sync-every`, the call communicates only when a
        synchronization is due, and otherwise returns `arrays` unchanged. At a site, and with `validate=`,
        only `end_round` communicates.

        Args:
            arrays: The parameters after the local step, in the order that was passed to `join`.
            examples: The number of examples in the step, which is the update's weight in an average.
            loss: The training loss, for progress reports.

        Returns:
            The parameters to continue training from.

        Raises:
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            w, b = run.share([w - 0.1 * grad_w, b - 0.1 * grad_b], examples=64)
        """
        strategy = self._strategy
        if strategy is None:
            self._replica.arrays = dict(zip(self._replica.arrays, map(np.asarray, arrays), strict=True))
        elif isinstance(strategy, Gradients):
            raise refused("share() cannot be used with optimizer=", hint="call push() with the gradients")
        elif self._accepts_step(strategy):
            strategy.before_step()
            self._replica.arrays = self._replica.by_name(arrays)
            strategy.after_step(examples, None if loss is None else float(loss))
        return self.arrays()

    def end_round(self, arrays: Sequence[ArrayLike]) -> Arrays:
        """Passes the arrays that an iteration of the training loop ends with.

        Make this the last call in the body of `windlass.epochs` or `windlass.steps`, after any clipping or
        noise. A site, and a script that passes `validate=`, must call it, and sends its update only here.
        In other scripts, the call marks the end of an epoch.

        Args:
            arrays: The parameters, in the order that was passed to `join`.

        Returns:
            The parameters to continue training from. If the call has ended a round, they are the next global
            model.

        Raises:
            Refused: If the script has edited the arrays since `share`, but the edit would not cover exactly
                the update of one round.
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            for epoch in windlass.epochs(100):
                start = w
                for x, y in batches:
                    (w,) = run.share([train_step(w, x, y)], examples=len(x))
                (w,) = run.end_round([clip_update(w, start)])
        """
        strategy, replica = self._strategy, self._replica
        if strategy is None:
            replica.arrays = dict(zip(replica.arrays, map(np.asarray, arrays), strict=True))
        elif isinstance(strategy, Gradients):
            raise refused("end_round() cannot be used with optimizer=", hint="remove the call")
        elif isinstance(strategy, Updates) and not (self.needs_initial_sync or self.is_over):
            strategy.end_round(has_edited=replica.adopt(arrays))
        return self.arrays()

    def push(
        self,
        gradients: Sequence[ArrayLike],
        examples: int,
        rate: float | None = None,
        loss: float | None = None,
        *,
        lr: float | None = None,
    ) -> Arrays:
        """Sends gradients to the servers' optimizer, and returns the updated parameters.

        This requires `optimizer=` in `windlass.join`.

        Args:
            gradients: The mean gradient of each array, in the order that was passed to `join`.
            examples: The number of examples in the batch, which is the gradient's weight in an average.
            rate: An alias of `lr`.
            loss: The training loss, for progress reports.
            lr: The learning rate for this step. Required, unless you pass it as `rate`.

        Returns:
            The parameters to compute the next gradients on.

        Raises:
            TypeError: If both `lr` and `rate` are given, or neither.
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            run = windlass.join({"w": w}, optimizer="adam")
            (w,) = run.push([grad_w], examples=64, lr=0.001)
        """
        if lr is not None and rate is not None:
            raise TypeError(with_hint("push() got both lr and its alias rate", hint="pass only lr="))
        if (lr := rate if lr is None else lr) is None:
            raise TypeError(with_hint("push() requires a learning rate", hint="pass lr=, such as lr=0.001"))
        strategy = self._strategy
        if strategy is None or strategy.connection.optimizer is None:
            raise refused(
                "push() requires optimizer= in join()", hint='pass optimizer="sgd", or call share()'
            )
        if self._accepts_step(strategy):
            strategy.before_step()
            if isinstance(strategy, Gradients):
                named = self._replica.by_name(gradients)
                strategy.push({name: flatten(array) for name, array in named.items()}, examples, lr, loss)
            else:
                strategy.after_step(examples, loss)
        return self.arrays()

    def _accepts_step(self, strategy: Strategy) -> bool:
        if self.needs_initial_sync:
            warn(
                "discarded-step",
                "a worker took its first step from other parameters than the run's, so that step is "
                "discarded",
                hint="continue with the result of run.arrays() after join()",
            )
        return not (self.needs_initial_sync or strategy.is_finished)

    def log(self, **metrics: float) -> None:
        """Reports custom metrics, like `windlass.log`.

        Args:
            **metrics: Numbers by name.

        Raises:
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            run.log(reward=12.5)
        """
        _session.log(**metrics)

    def finish(self, arrays: Sequence[ArrayLike] | None = None) -> Arrays:
        """Waits for all workers to finish training, and returns the final parameters.

        If the script exits normally without calling `finish`, Windlass calls `finish` automatically.

        Args:
            arrays: This worker's current parameters, if they have changed since the last call to `share`.
                The arrays that rank 0 passes then become the final parameters. For example, rank 0 can pass
                the best parameters that it has seen.

        Returns:
            The final parameters, which are identical on every worker.

        Raises:
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            w, b = run.finish()
        """
        strategy = self._strategy
        if (
            arrays is not None
            and not self.needs_initial_sync
            and (strategy is None or not strategy.is_finished)
        ):
            if self._replica.adopt(arrays) and strategy is not None:
                strategy.weights_loaded()
        if strategy is not None:
            strategy.finish()
        return self.arrays()
