"""Turns the result of the user's `fit` into an update."""

import math
import numbers
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from .._errors import refused, warn
from .._runtime._client_state import State, serialize
from .._state import _statistics
from .._state._layout import Arrays, Flat, FlatLayout, flatten
from .._windlass import Client, Refused
from ._loop import ClientCalls, Update, check_finite, log_for_client

Fit = Callable[[Arrays, dict[str, Any]], tuple[Sequence[ArrayLike], int, dict[str, Any]]]

# The most work that the servers accept for one push.
_WORK_MAX = 1 << 40


class ClientFunction:
    """The function that trains one client, and the arrays that it takes."""

    def __init__(self, fit: Fit, parameters: Sequence[ArrayLike]) -> None:
        self._fit, self.calls, self.layout = fit, ClientCalls(fit), FlatLayout(parameters)
        names = [f"parameter{index}" for index in range(len(parameters))]
        self.variables = list(zip(names, self.layout.shapes, strict=True))
        # The indices of the arrays that the servers average, whatever their optimizer.
        self.statistics = _statistics.find(parameters)

    def train(
        self, values: Flat, counts: dict[str, int], state: State, run: Client | None
    ) -> tuple[Update, bytes]:
        """Returns a client's update and its next state, unless it raises `Diverged`."""
        client, round_ = counts["client"], counts["round"]
        config: dict[str, Any] = {**counts, "state": state}
        with self.calls.client(client, round_):
            trained, examples, metrics = self._fit(self.layout.unpack(values), config)
        if run is not None:
            if examples < 1:
                raise refused(
                    f"fit() returned {examples} examples for client {client} in round {round_}",
                    hint="give every client at least one example, or use fewer clients",
                )
            _log_metrics(run, metrics)
        delta = self.layout.subtract(values, trained)
        check_finite(delta, f"the update of client {client} in round {round_}")
        for index in [] if run is None else run.mixed_variables():
            place = self.layout.slices[index]
            delta[place] = _statistics.as_pushed(flatten(np.asarray(trained[index])), values[place])
        update = Update(delta, examples, float(metrics.get("loss", math.nan)), _work(metrics))
        return update, serialize(config.get("state", state), client)


def _work(metrics: dict[str, Any]) -> int | None:
    work = _as_number(metrics.get("work"))
    if work is not None and work.is_integer() and 1 <= work <= _WORK_MAX:
        return int(work)
    if "work" in metrics:
        warn(
            "invalid-metric",
            "the metric `work` is not a whole number from 1 to 2^40, so the update's work is its examples",
            hint="return the number of examples processed in all local epochs, or rename the metric",
        )
    return None


def _log_metrics(run: Client, metrics: dict[str, Any]) -> None:
    """Logs the numbers among a client's metrics, except for the loss, which its push carries."""
    logged = {str(name): _as_number(value) for name, value in metrics.items() if name != "loss"}
    try:
        if found := {name: value for name, value in logged.items() if value is not None}:
            log_for_client(run, found)
    except Refused as error:
        warn(
            "omitted-metrics",
            f"the metrics that fit() has returned are not logged: {error}",
            hint="return fewer or shorter names",
        )


def _as_number(value: Any) -> float | None:
    """Accepts the scalar tensors of any framework too."""
    if getattr(value, "shape", None) == () and hasattr(value, "item"):
        value = value.item()
    return float(value) if isinstance(value, numbers.Real) else None
