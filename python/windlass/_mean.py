"""Averages a metric over all workers."""

import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ._errors import refused, warn
from ._runtime import _island
from ._runtime._launcher import launcher_if_training
from ._session import session
from ._strategies.base import weighted, weighted_mean


def mean(value: Any, weight: float = 1) -> Any:
    """Returns the weighted mean of a number or an array over all workers.

    Use it for every decision that depends on a worker's own data, such as early stopping, so that all workers
    decide alike. Every worker must make the same calls. In modes where workers do not wait for each other,
    the mean uses each worker's latest value from the same line of the script. At a site of a study, it warns
    and returns the site's own value.

    Args:
        value: A number, an array or a tensor.
        weight: The weight of this worker's value, such as its number of examples.

    Returns:
        A float for a single number, and otherwise a NumPy array of float64. Without the launcher, this is
        `value` converted in the same way.

    Raises:
        Refused: If the script has not joined the run, or the workers' calls do not match.
        RunEnded: If the run has failed or the servers cannot be reached.

    Example:
        scheduler.step(windlass.mean(validation_loss))
    """
    if hasattr(value, "detach"):
        value = value.detach().cpu().double()
    array = np.asarray(value, np.float64)
    if not weight >= 0:
        raise refused(f"mean() got weight={weight}", hint="pass a weight of at least 0")
    session.driver.check_call("mean")
    if session.latest is None and _island.current is None:
        session.driver.join_if_ready()
    caller = sys._getframe(1)
    key = f"{caller.f_code.co_name}:{caller.f_lineno}"

    def over_island(parts: list[tuple[NDArray[np.float64], float]]) -> NDArray[np.float64]:
        own = weighted_mean([weighted(*part) for part in parts], array)
        return _over_workers(own, sum(weight for _, weight in parts), key)

    if _island.current is None:
        result = _over_workers(array, weight, key)
    else:
        result = _island.current.combine("calling windlass.mean()", (array, float(weight)), over_island)
    return float(result) if result.ndim == 0 else result


def _over_workers(array: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
    if launcher_if_training() is None:
        return array
    strategy = session.latest
    if strategy is None:
        raise refused(
            "windlass.mean() was called before the script joined the run", hint="call it after join()"
        )
    if strategy.launcher.is_site:
        warn(
            "windlass.mean() returns this site's own value, because the sites of a study do not see "
            "each other",
            hint="pass validate= to join() to pool metrics, and agree on statistics of the data in advance",
        )
    examples = strategy.uneven_examples if strategy.averages else None
    if examples is not None and weight != examples and (examples == 0 or weight == 1):
        warn(
            f"windlass.mean() counts {'a short batch' if examples else 'a filler'} like a full batch, so "
            "a value that comes from the batch is inexact in the last step of an epoch",
            hint="if training depends on it, pass drop_last=True, and in a stream, also give every "
            "worker the same number of batches",
        )
    strategy.replica.wait_for_steps()
    return strategy.mean(array, float(weight), key)
