"""Synchronizes a worker's parameters with the servers, independently of any framework."""

import atexit
import contextlib
import math
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from . import _exit
from ._errors import refused, with_hint
from ._launcher import launcher
from ._windlass import Client, WindlassError

FEDERATED_MODES = ("fedavg", "fedbuff", "fedasync")

Arrays = list[NDArray[Any]]


class FlatLayout:
    """Converts between a list of arrays and one flat float32 buffer."""

    def __init__(self, arrays: Iterable[ArrayLike]) -> None:
        self._templates = [np.asarray(array) for array in arrays]
        self._ends = np.cumsum([array.size for array in self._templates]).tolist()
        self.size: int = self._ends[-1] if self._ends else 0

    def pack(self, arrays: Iterable[ArrayLike], into: NDArray[np.float32]) -> None:
        """Copies the arrays into a flat buffer."""
        start = 0
        for array, end in zip(arrays, self._ends, strict=True):
            into[start:end] = np.asarray(array).reshape(-1)
            start = end

    def unpack(self, flat: NDArray[np.float32]) -> Arrays:
        """Returns copies of the arrays in a flat buffer, with their original shapes and dtypes."""
        starts = [0, *self._ends[:-1]]
        parts = zip(self._templates, starts, self._ends, strict=True)
        return [flat[start:end].reshape(like.shape).astype(like.dtype) for like, start, end in parts]


# When a background sync completes, the worker continues from a weighted mean of its local parameters and the
# servers' reply. This is the weight of the local parameters.
_LOCAL_WEIGHT = np.float32(0.5)
_EXAMPLES_PER_PUSH_MAX = 1 << 24


def _alias(name: str) -> property:
    """Returns a property that reads and writes another attribute."""
    return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))


class Run:
    """A worker's handle to a run. Create one with `windlass.join`, which describes the arguments.

    Update the arrays locally and call `share`, or call `push` with gradients if the servers run the
    optimizer. Without the launcher, `share` and `finish` return your arrays unchanged.

    Attributes:
        step: The run's step as of the last synchronization. It is above 0 after a restart or resume.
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
        **options: Any,
    ) -> None:
        if not named:
            raise refused("there are no parameters to train", hint="pass at least one array to join()")
        self._layout = FlatLayout(named.values())
        self._client: Client | None = None
        self._arrays = list(named.values())
        # Returns the script's current arrays, in case it exits without calling `finish`.
        self.current: Callable[[], Sequence[ArrayLike]] = lambda: self._arrays
        # True while the script still holds initial arrays that differ from the run's. A step taken from those
        # is discarded.
        self.needs_initial_sync = False
        self.is_over = False
        self.step = 0
        # Local progress since the last push.
        self._local_steps, self._local_examples, self._last_sync = 0, 0, time.monotonic()
        self._background_push: threading.Thread | None = None
        # Metrics that are held back while a push overlaps with a backward pass. None at all other times.
        self._deferred_metrics: dict[str, float] | None = None
        connection = launcher()
        if connection is None:
            if optimizer is not None:
                raise refused(
                    "optimizer= requires parameter servers, but the script is running without the launcher",
                    hint="start it with `windlass train`, or update the arrays locally and call share()",
                )
            return
        if connection.mode in FEDERATED_MODES:
            raise refused(
                f"`--mode {connection.mode}` is federated, but the script does not define clients",
                hint="call windlass.train_clients(), or use a data-parallel mode such as `--mode sync`",
            )
        self._sync_every = connection.sync_every_steps, connection.sync_every_seconds
        self._takes_local_steps = connection.takes_local_steps
        self._syncs_in_background = self._takes_local_steps and connection.syncs_in_background
        if self._takes_local_steps and optimizer is not None:
            raise refused(
                "optimizer= cannot be used with `--sync-every`, because workers send updates, not gradients",
                hint="remove optimizer= and call share(); choose the outer optimizer with `--optimizer`",
            )
        # The parameters most recently received from the servers.
        self.values = np.empty(self._layout.size, np.float32)
        self._delta = np.empty_like(self.values)
        self._layout.pack(self._arrays, self.values)
        # The parameters that the next update is measured from.
        self.base = self.values
        variables = [(name, np.shape(array)) for name, array in named.items()]
        if connection.is_evaluator:
            if evaluate is None:
                raise refused(
                    "only some processes passed evaluate= to join()", hint="pass it on every rank or on none"
                )
            connection.serve_evaluations(
                variables, self.values, lambda flat: evaluate(self._layout.unpack(flat))
            )
        options |= {"examples": examples, "optimizer": optimizer, "evaluates": evaluate is not None}
        self._client = connection.join(variables, self.values, **options)
        _active_runs.append(self)
        self._delta[:] = self.values
        self._record_step(self._client.pull(self.values))
        self.needs_initial_sync = not np.array_equal(self._delta, self.values)

    @property
    def is_alone(self) -> bool:
        """Whether the script is running as a single process, without the launcher."""
        return self._client is None

    def arrays(self) -> Arrays:
        """Returns the run's parameters as of the last synchronization.

        Call this after joining, so that every worker starts from the same parameters. Otherwise, a first
        step taken from different parameters is discarded.

        Returns:
            The arrays, with the order, shapes and dtypes that were passed to `join`.

        Example:
            w, b = run.arrays()
        """
        if self.is_alone:
            return [np.asarray(array) for array in self._arrays]
        self.needs_initial_sync = False
        return self._layout.unpack(self.values)

    def share(self, arrays: Sequence[ArrayLike], examples: int, loss: float | None = None) -> Arrays:
        """Sends this worker's update, and returns parameters that include the other workers' updates.

        Call this after every local step. With `--sync-every`, it communicates only when a synchronization is
        due, and otherwise returns `arrays` unchanged.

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
        self._arrays = list(arrays)
        if self._client is None or not self.is_due(examples):
            return [np.asarray(array) for array in arrays]
        return self.share_now(arrays, loss)

    def share_now(self, arrays: Sequence[ArrayLike], loss: float | None = None) -> Arrays:
        """Internal: the rest of `share`, for use after `is_due` has returned True."""
        if self.needs_initial_sync:
            return self.arrays()
        local = np.empty_like(self.values) if self._syncs_in_background else self._delta
        self._layout.pack(arrays, local)
        self.share_flat(local, loss)
        synced = self._layout.unpack(local)
        self._arrays = list(synced)
        return synced

    def is_due(self, examples: int) -> bool:
        """Internal: counts one local step, and returns whether it is time to synchronize."""
        assert self._client is not None
        if self.needs_initial_sync:
            return True
        self._local_steps += 1
        self._local_examples += max(examples, 1)
        if not self._takes_local_steps:
            return True
        self._client.step_alone()
        has_reply = self._background_push is not None and not self._background_push.is_alive()
        return has_reply or self._interval_has_elapsed()

    def _interval_has_elapsed(self) -> bool:
        steps, seconds = self._sync_every
        if steps is not None and self._local_steps >= steps:
            return True
        return seconds is not None and time.monotonic() - self._last_sync >= seconds

    def share_flat(self, local: NDArray[np.float32], loss: float | None = None) -> None:
        """Internal: `share_now` for a flat buffer, which receives the parameters to continue from."""
        if self._client is None or self.is_over:
            return
        if self._background_push is not None:
            wait_start = time.monotonic()
            self._client.catch_up()
            self._background_push.join()
            self._background_push = None
            self._client.waited(time.monotonic() - wait_start)
            self.base = self.values
            # Mix the reply to the previous push with the local progress made since then.
            local *= _LOCAL_WEIGHT
            local += (1 - _LOCAL_WEIGHT) * self.values
            if not self._interval_has_elapsed():
                return
        np.subtract(self.base, local, out=self._delta)
        examples, self._local_examples = min(self._local_examples, _EXAMPLES_PER_PUSH_MAX), 0
        self._local_steps, self._last_sync = 0, time.monotonic()
        if self._syncs_in_background:
            self._background_push = threading.Thread(target=self._push_in_background, args=(examples, loss))
            self._background_push.start()
            return
        self.push_flat([self._delta], examples, loss)
        self._last_sync = time.monotonic()
        self.base = self.values
        local[:] = self.values

    def _push_in_background(self, examples: int, loss: float | None) -> None:
        try:
            self.push_flat([self._delta], examples, loss, in_background=True)
        except WindlassError as error:
            # The next call to the client raises the same error in the training thread.
            print(f"error: {error}", file=sys.stderr)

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
        if lr is None and rate is None:
            raise TypeError(with_hint("push() requires a learning rate", hint="pass lr=, such as lr=0.001"))
        if not self.needs_initial_sync:
            self._layout.pack(gradients, self._delta)
            self.push_flat([self._delta], examples, loss, rate if lr is None else lr)
        return self.arrays()

    def push_flat(
        self,
        gradient: Sequence[NDArray[np.float32]],
        examples: int,
        loss: float | None = None,
        lr: float | None = None,
        in_background: bool = False,
    ) -> None:
        """Internal: `push` for a gradient given as flat pieces. Writes the result to `values`."""
        if self._client is not None and not self.is_over:
            loss = math.nan if loss is None else float(loss)
            deferred, self._deferred_metrics = self._deferred_metrics, None
            self._record_step(
                self._client.push_pull(gradient, max(examples, 1), loss, self.values, None, lr, in_background)
            )
            if deferred:
                self.log(**deferred)

    def push_from(self, variable: int, gradient: NDArray[np.float32], examples: int, lr: float) -> None:
        """Internal: sends a flat gradient early, from `variable` onward. `push_flat` completes the push."""
        if self._client is not None and not self.is_over:
            self._deferred_metrics = self._deferred_metrics or {}
            self._client.push_from(variable, gradient, examples, lr)

    def _record_step(self, step: int | None) -> None:
        _exit.failure = None
        self.is_over = step is None
        self.step = self.step if step is None else step

    def log(self, **metrics: float) -> None:
        """Reports custom metrics, like `windlass.log`.

        Args:
            **metrics: Numbers by name.

        Raises:
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            run.log(reward=12.5)
        """
        if self._deferred_metrics is not None:
            self._deferred_metrics |= metrics
        elif self._client is not None and not self.is_over:
            self._client.log({name: float(value) for name, value in metrics.items()})

    def finish(self, arrays: Sequence[ArrayLike] | None = None) -> Arrays:
        """Waits for all workers to finish training, and returns the final parameters.

        If the script exits normally without calling this, it is called automatically.

        Args:
            arrays: This worker's current parameters, if they have changed since the last call to `share`.
                With `--sync-every`, they are used to send the local steps that are still unsynchronized.

        Returns:
            The final parameters, which are identical on every worker.

        Raises:
            RunEnded: If the run has failed or the servers cannot be reached.

        Example:
            w, b = run.finish()
        """
        if self._client is not None and self in _active_runs:
            local = np.empty_like(self.values)
            self._layout.pack(self.current() if arrays is None else arrays, local)
            self.finish_flat(local)
        return self.arrays()

    def finish_flat(self, local: NDArray[np.float32]) -> None:
        """Internal: `finish` for a flat buffer. Writes the result to `values`."""
        if self._client is None or self not in _active_runs:
            return
        _active_runs.remove(self)
        if self._deferred_metrics is not None:
            error = refused(
                "the last backward() was not followed by optimizer.step(), which overlap=True requires",
                hint="call optimizer.step() after every backward(), or remove overlap=True",
            )
            self.abort(str(error))
            raise error
        if self._takes_local_steps and (self._local_examples or self._background_push is not None):
            # Send the local steps taken since the last push.
            self._syncs_in_background, self._sync_every = False, (1, None)
            self.share_flat(local)
        self._client.result(self.values)
        self._client.leave()
        self.is_over = True

    def abort(self, reason: str) -> None:
        """Internal: fails the run for all workers, because this one cannot continue."""
        if self._client is not None:
            with contextlib.suppress(WindlassError):  # The run may have ended already.
                # Between processes, a hint stays on the line of its error.
                self._client.abort(reason.replace("\nhint: ", "; hint: "))

    # The names of earlier releases.
    give_up = abort
    is_astray = _alias("needs_initial_sync")
    is_local = _alias("_takes_local_steps")
    start = _alias("base")


# Runs that this script has joined and not finished. The other workers wait until it finishes or aborts them.
_active_runs: list[Run] = []


def _finish_at_exit() -> None:
    for run in list(_active_runs):
        connection = launcher()
        if connection is not None and connection.is_gone:
            # Leave like any failed node. Aborting would end the run for the remaining nodes too.
            return
        try:
            if _exit.failure is None:
                run.finish()
            else:
                run.abort(_exit.failure)
        except WindlassError as error:
            print(f"error: {error}", file=sys.stderr)


def log(**metrics: float) -> None:
    """Reports custom metrics to `windlass top`, TensorBoard (as `train/NAME`) and the run's `events.jsonl`.

    This does nothing without the launcher, before the script has joined, or after it has finished.

    Args:
        **metrics: Numbers by name.

    Raises:
        RunEnded: If the run has failed or the servers cannot be reached.

    Example:
        windlass.log(reward=12.5, grad_norm=0.3)
    """
    for run in _active_runs:
        run.log(**metrics)


atexit.register(_finish_at_exit)
