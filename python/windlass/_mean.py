"""Averages a metric over all workers."""

import sys
from typing import Any

import numpy as np

from ._errors import refused, warn
from ._runtime._launcher import launcher_if_training
from ._session import session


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
    if launcher_if_training() is not None:
        strategy = session.latest or session.join_if_possible()
        if strategy is None:
            raise refused(
                "windlass.mean() was called before the script joined the run", hint="call it after join()"
            )
        if strategy.launcher.is_site:
            warn(
                "windlass.mean() returns this site's own value, because the sites of a study do not see "
                "each other",
                hint="pass validate= to join() to pool metrics, and agree on statistics of the data in "
                "advance",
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
        caller = sys._getframe(1)
        array = strategy.mean(array, float(weight), key=f"{caller.f_code.co_name}:{caller.f_lineno}")
    return float(array) if array.ndim == 0 else array
