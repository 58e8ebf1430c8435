"""Averages a metric over all workers."""

import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ._errors import refused, warn
from ._runtime import _island, _names
from ._runtime._launcher import Launcher, is_alone, launcher, processes_per_worker
from ._session import session
from ._strategies.store import weighted, weighted_mean


def mean(value: Any, weight: float | None = None) -> Any:
    """Returns the weighted mean of a number or an array over all workers.

    Use this function for every decision that depends on a worker's own data, such as early stopping, so that
    all workers make the same decision. Every worker must make the same calls. Where workers do not wait for
    each other, as within an epoch of async, the mean uses each worker's latest value from the same line of
    the script.

    In a study, a call that is made before training pools statistics of the sites' data. A site that restarts
    or joins late gets the same results. Once training has begun, the function warns and returns the site's
    own value.

    Args:
        value: A number, an array or a tensor.
        weight: The weight of this worker's value, such as its number of examples. The weight defaults to 1,
            but is required in calls before `join`. A site contributes nothing if its weight is below the
            site's `--min-rows`.

    Returns:
        A float for a single number, and otherwise a NumPy array of float64. Without the launcher, the result
        is `value`, converted in the same way.

    Raises:
        Refused: If the workers' calls do not match, or if the script has not joined yet under
            `windlass join` or `--nproc-per-worker`.
        RunEnded: If the run has failed or the servers cannot be reached.

    Example:
        scheduler.step(windlass.mean(validation_loss))
    """
    if hasattr(value, "detach"):
        value = value.detach().cpu().double()
    array = np.asarray(value, np.float64)
    weight = None if weight is None else float(weight)
    if weight is not None and not weight >= 0:
        raise refused(f"mean() got weight={weight}", hint="pass a weight of at least 0")
    session.driver.check_call("mean")
    if session.latest is None and _island.current is None:
        session.driver.join_if_ready()
    caller = sys._getframe(1)
    key = f"{caller.f_code.co_name}:{caller.f_lineno}"

    def over_island(parts: list[tuple[NDArray[np.float64], float | None]]) -> NDArray[np.float64]:
        weights = [1.0 if given is None else given for _, given in parts]
        own = weighted_mean([weighted(part[0], w) for part, w in zip(parts, weights, strict=True)], array)
        return _over_workers(own, sum(weights), weight is not None, key)

    if _island.current is None:
        if session.latest is None and not is_alone() and (processes_per_worker() or 1) > 1:
            raise _too_early()
        result = _over_workers(array, 1.0 if weight is None else weight, weight is not None, key)
    else:
        result = _island.current.combine("calling windlass.mean()", (array, weight), over_island)
    return float(result) if result.ndim == 0 else result


def _too_early() -> Exception:
    return refused("windlass.mean() was called before the script joined the run", hint="call it after join()")


def _before_training(
    link: Launcher, array: NDArray[np.float64], weight: float, counts_rows: bool
) -> NDArray[np.float64]:
    if link.has_client_privacy:
        raise refused(
            "`--dp-clip` does not cover windlass.mean(), which would pool the clients' data without noise",
            hint="use public constants, or each client's own statistics",
        )
    if not (counts_rows or link.has_joined):
        raise refused(
            "before the script has joined the run, windlass.mean() requires a weight",
            hint="pass the number of rows that the value covers, such as weight=len(x)",
        )
    _names.check(link)
    return link.setup.mean(array, weight, counts_rows)


def _over_workers(
    array: NDArray[np.float64], weight: float, counts_rows: bool, key: str
) -> NDArray[np.float64]:
    link = launcher()
    if link is not None and link.setup.is_open:
        return _before_training(link, array, weight, counts_rows)
    if link is None or link.is_evaluator:
        return array
    strategy = session.latest
    if strategy is None:
        raise _too_early()
    if link.is_site:
        warn(
            "local-mean",
            "windlass.mean() returns this site's own value, because a study pools nothing once training "
            "has begun",
            hint="compute statistics of the data before the first batch, and pass validate= to pool metrics",
        )
    examples = strategy.uneven_examples if strategy.averages else None
    if examples is not None and weight != examples and (examples == 0 or weight == 1):
        warn(
            "uneven-mean",
            f"windlass.mean() counts {'a short batch' if examples else 'a filler'} like a full batch, so "
            "a value that comes from the batch is inexact in the last step of an epoch",
            hint="if training depends on it, pass drop_last=True, and in a stream, also give every "
            "worker the same number of batches",
        )
    strategy.replica.wait_for_steps()
    return strategy.mean(array, weight, key)
