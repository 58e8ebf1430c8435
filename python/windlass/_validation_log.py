"""Reports the validation metrics that Trainer, Lightning and Keras compute, for `windlass compare`."""

import contextlib
import math
from collections.abc import Mapping
from typing import Any

from ._errors import diagnostic
from ._runtime._launcher import launcher
from ._session import session
from ._strategies.milestones import Validation
from ._windlass import WindlassError

# The limits of `check_metrics` in common/src/wire/message.rs.
METRICS_MAX, NAME_BYTES_MAX = 32, 64


@diagnostic()
def log_validation(logged: Mapping[str, Any], examples: int, is_pooled: bool) -> None:
    """Reports this worker's results. It omits what cannot be sent, since the script has not asked for this.

    Unless `is_pooled`, reports weight each worker's metrics by its examples, so pass only means.
    """
    has_joined = session.driver.is_rank or session.latest is not None
    if not has_joined or (link := launcher()) is None or link.is_private or link.has_client_privacy:
        return
    metrics: list[tuple[str, float | None]] = []
    # Metrics for each class can exceed the limit, so the usual ones come first.
    for name in sorted(logged, key=lambda name: not is_usual_mean(name)):
        value = logged[name]
        is_number = hasattr(value, "__float__") and not getattr(value, "ndim", 0)
        if is_number and len(metrics) < METRICS_MAX and len(name.encode()) <= NAME_BYTES_MAX:
            metrics.append((name, float(value) if math.isfinite(value) else None))
    # The workers' unpooled reports are matched by their order, so an empty one counts too.
    if metrics or not is_pooled:
        # If the run has ended, the script finds that out at its next step.
        with contextlib.suppress(WindlassError):
            session.driver.log_validation(Validation(metrics, examples, is_pooled))


def is_usual_mean(name: str) -> bool:
    """Whether this is the name of a loss or an accuracy."""
    return name.endswith(("loss", "acc", "accuracy"))
