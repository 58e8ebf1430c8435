"""Trains arrays together with other workers, whichever library they belong to."""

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
from ._launcher import launcher
from ._windlass import Client, Refused, WindlassError

_FEDERATED = ("fedavg", "fedbuff", "fedasync")

Arrays = list[NDArray[Any]]


class Flat:
    """Arrays laid end to end as float32, and back in their own shapes and types."""

    def __init__(self, arrays: Iterable[ArrayLike]) -> None:
        self._like = [np.asarray(array) for array in arrays]
        self._ends = np.cumsum([array.size for array in self._like]).tolist()
        self.size: int = self._ends[-1] if self._ends else 0

    def pack(self, arrays: Iterable[ArrayLike], into: NDArray[np.float32]) -> None:
        """Copies the arrays into a flat one."""
        start = 0
        for array, end in zip(arrays, self._ends, strict=True):
            into[start:end] = np.asarray(array).reshape(-1)
            start = end

    def unpack(self, flat: NDArray[np.float32]) -> Arrays:
        """Copies of the arrays that a flat one holds."""
        starts = [0, *self._ends[:-1]]
        parts = zip(self._like, starts, self._ends, strict=True)
        return [flat[start:end].reshape(like.shape).astype(like.dtype) for like, start, end in parts]


# The weight of what a worker has learned by itself while its push was answered, beside the answer.
_OWN = np.float32(0.5)
_EXAMPLES_MAX = 1 << 24


class Run:
    """Arrays that are trained together with other workers.

    Each worker changes them as it likes, then calls `share`, and goes on with what all have learned. If the
    servers have the optimizer, workers call `push` with gradients instead. In a script that runs alone
    nothing is shared.
    """

    def __init__(
        self,
        named: Mapping[str, ArrayLike],
        *,
        examples: int = 0,
        optimizer: str | None = None,
        evaluate: Callable[[Arrays], Any] | None = None,
        **more: Any,
    ) -> None:
        if not named:
            raise Refused("there is nothing to train: no arrays were given")
        self._flat = Flat(named.values())
        self._client: Client | None = None
        self._arrays = list(named.values())
        # Gives the arrays as the script has them now, for one that ends without `finish`.
        self.current: Callable[[], Sequence[ArrayLike]] = lambda: self._arrays
        # Whether the script still has arrays of its own, which are not the run's. A step on those is dropped.
        self.is_astray = False
        self.is_over = False
        self.step = 0
        # What this worker has done by itself since its last push.
        self._steps, self._examples, self._began = 0, 0, time.monotonic()
        self._going: threading.Thread | None = None
        # While a push leaves during a backward pass: the metrics that wait for its end.
        self._deferred: dict[str, float] | None = None
        found = launcher()
        if found is None:
            if optimizer is not None:
                raise Refused("a script that runs alone has no servers, and needs an optimizer of its own")
            return
        if found.mode in _FEDERATED:
            raise Refused(
                f"--mode {found.mode} trains clients: call windlass.train_clients, or take another mode"
            )
        self._every = found.every_steps, found.every_seconds
        self.is_local = self._every != (None, None)
        self._trains_on = self.is_local and found.trains_on
        if self.is_local and optimizer is not None:
            raise Refused("with --every the servers combine what workers have learned: leave out optimizer=")
        self.values = np.empty(self._flat.size, np.float32)
        self._change = np.empty_like(self.values)
        self._flat.pack(self._arrays, self.values)
        # What this worker began with after its last push.
        self.start = self.values
        variables = [(name, np.shape(array)) for name, array in named.items()]
        if found.is_evaluator:
            if evaluate is None:
                raise Refused("only some workers join with evaluate=; all must")
            found.evaluate(variables, self.values, lambda values: evaluate(self._flat.unpack(values)))
        more |= {"examples": examples, "optimizer": optimizer, "evaluates": evaluate is not None}
        self._client = found.join(variables, self.values, **more)
        _open.append(self)
        _exit.watch()
        self._change[:] = self.values
        self._went_on(self._client.pull(self.values))
        self.is_astray = not np.array_equal(self._change, self.values)

    @property
    def is_alone(self) -> bool:
        """Whether nothing is shared, since the script runs alone."""
        return self._client is None

    def arrays(self) -> Arrays:
        """What all have learned, as of the last call."""
        if self.is_alone:
            return [np.asarray(array) for array in self._arrays]
        self.is_astray = False
        return self._flat.unpack(self.values)

    def share(self, arrays: Sequence[ArrayLike], examples: int, loss: float | None = None) -> Arrays:
        """Gives what this worker has learned from so many examples, and returns what all have learned."""
        self._arrays = list(arrays)
        if self._client is None or not self.is_due(examples):
            return [np.asarray(array) for array in arrays]
        return self.share_now(arrays, loss)

    def share_now(self, arrays: Sequence[ArrayLike], loss: float | None = None) -> Arrays:
        """As `share`, when `is_due` has said so."""
        if self.is_astray:
            return self.arrays()
        mine = np.empty_like(self.values) if self._trains_on else self._change
        self._flat.pack(arrays, mine)
        self.share_flat(mine, loss)
        learned = self._flat.unpack(mine)
        self._arrays = list(learned)
        return learned

    def is_due(self, examples: int) -> bool:
        """Counts a step over so many examples, and says whether what was learned is to be shared now."""
        assert self._client is not None
        if self.is_astray:
            return True
        self._steps, self._examples = self._steps + 1, self._examples + max(examples, 1)
        if not self.is_local:
            return True
        self._client.step_alone()
        steps, seconds = self._every
        is_answered = self._going is not None and not self._going.is_alive()
        return is_answered or self._is_full(steps, seconds)

    def _is_full(self, steps: int | None, seconds: int | None) -> bool:
        return (
            steps is not None
            and self._steps >= steps
            or (seconds is not None and time.monotonic() - self._began >= seconds)
        )

    def share_flat(self, mine: NDArray[np.float32], loss: float | None = None) -> None:
        """As `share`, for arrays laid end to end, which are then what this worker goes on with."""
        if self._client is None or self.is_over:
            return
        if self._going is not None:
            began = time.monotonic()
            self._client.catch_up()
            self._going.join()
            self._going = None
            self._client.waited(time.monotonic() - began)
            self.start = self.values
            # What came for the last push is mixed with what was learned since.
            mine *= _OWN
            mine += (1 - _OWN) * self.values
            if not self._is_full(*self._every):
                return
        np.subtract(self.start, mine, out=self._change)
        examples, self._examples = min(self._examples, _EXAMPLES_MAX), 0
        self._steps, self._began = 0, time.monotonic()
        if self._trains_on:
            self._going = threading.Thread(target=self._push_behind, args=(examples, loss))
            self._going.start()
            return
        self.push_flat([self._change], examples, loss)
        self._began = time.monotonic()
        self.start = self.values
        mine[:] = self.values

    def _push_behind(self, examples: int, loss: float | None) -> None:
        try:
            self.push_flat([self._change], examples, loss, behind=True)
        except WindlassError as error:
            # The next call to the client raises the same.
            print(f"error: {error}", file=sys.stderr)

    def push(
        self, gradients: Sequence[ArrayLike], examples: int, rate: float, loss: float | None = None
    ) -> Arrays:
        """Gives mean gradients over so many examples, and returns what the servers have made of them."""
        if not self.is_astray:
            self._flat.pack(gradients, self._change)
            self.push_flat([self._change], examples, loss, rate)
        return self.arrays()

    def push_flat(
        self,
        gradient: Sequence[NDArray[np.float32]],
        examples: int,
        loss: float | None = None,
        rate: float | None = None,
        behind: bool = False,
    ) -> None:
        """As `push`, for flat pieces of the gradient. The result is in `values`."""
        if self._client is not None and not self.is_over:
            told = math.nan if loss is None else float(loss)
            count = max(examples, 1)
            deferred, self._deferred = self._deferred, None
            self._went_on(self._client.push_pull(gradient, count, told, self.values, None, rate, behind))
            if deferred:
                self.log(**deferred)

    def push_from(self, variable: int, gradient: NDArray[np.float32], examples: int, rate: float) -> None:
        """Sends a flat gradient from this variable on, ahead of the rest. `push_flat` ends the push."""
        if self._client is not None and not self.is_over:
            self._deferred = self._deferred or {}
            self._client.push_from(variable, gradient, examples, rate)

    def _went_on(self, step: int | None) -> None:
        _exit.failure = None
        self.is_over = step is None
        self.step = self.step if step is None else step

    def log(self, **metrics: float) -> None:
        """Shows these numbers to those who watch the run, and writes them into its log."""
        if self._deferred is not None:
            self._deferred |= metrics
        elif self._client is not None and not self.is_over:
            self._client.log({name: float(value) for name, value in metrics.items()})

    def finish(self, arrays: Sequence[ArrayLike] | None = None) -> Arrays:
        """Waits until every worker has done its part, and returns the result, which is the same for all.

        The arrays are those that this worker has by now, if they are not what it gave last.
        """
        if self._client is not None and self in _open:
            mine = np.empty_like(self.values)
            self._flat.pack(self.current() if arrays is None else arrays, mine)
            self.finish_flat(mine)
        return self.arrays()

    def finish_flat(self, mine: NDArray[np.float32]) -> None:
        """As `finish`, for a worker that has arrays laid end to end. The result is in `values`."""
        if self._client is None or self not in _open:
            return
        _open.remove(self)
        if self._deferred is not None:
            reason = "with overlap=True each backward() needs its optimizer.step(), and the last had none"
            self.give_up(reason)
            raise Refused(reason)
        if self.is_local and (self._examples or self._going is not None):
            # What was learned since the last push counts, too.
            self._trains_on, self._every = False, (1, None)
            self.share_flat(mine)
        self._client.result(self.values)
        self._client.leave()
        self.is_over = True

    def give_up(self, reason: str) -> None:
        """Ends the run for all, since this worker cannot go on."""
        if self._client is not None:
            with contextlib.suppress(WindlassError):  # It may have ended already.
                self._client.abort(reason)


# Runs that this script takes part in. Others wait for it until it has finished.
_open: list[Run] = []


def _finish_all() -> None:
    for run in list(_open):
        try:
            if _exit.failure is None:
                run.finish()
            else:
                run.give_up(_exit.failure)
        except WindlassError as error:
            print(f"error: {error}", file=sys.stderr)


def log(**metrics: float) -> None:
    """Shows numbers that this script measures to those who watch the run, and writes them into its log."""
    for run in _open:
        run.log(**metrics)


atexit.register(_finish_all)
