"""Logs the validation metrics that Trainer, Lightning and Keras compute, for `windlass compare`."""

import re
from collections.abc import Mapping
from typing import Any

from ._runtime._launcher import launcher
from ._session import session

# The limits of `check_metrics` in common/src/wire/message.rs.
METRICS_MAX, NAME_BYTES_MAX = 32, 64
# Tells these metrics from the script's own. cli/src/reporting/logged.rs is the other side.
_PREFIX = "trainer/"


def log_validation(logged: Mapping[str, Any]) -> None:
    """Logs this worker's results. It omits what cannot be logged, since the script has not asked for this."""
    has_joined = session.driver.is_rank or session.latest is not None
    if not has_joined or (link := launcher()) is None or link.is_private or link.has_client_privacy:
        return
    metrics: dict[str, float] = {}
    # Metrics for each class can exceed the limit, so the usual ones come first.
    for name in sorted(logged, key=lambda name: not re.search("(loss|acc|accuracy)$", name)):
        value = logged[name]
        is_number = hasattr(value, "__float__") and not getattr(value, "ndim", 0)
        if is_number and len(metrics) < METRICS_MAX and len((_PREFIX + name).encode()) <= NAME_BYTES_MAX:
            metrics[_PREFIX + name] = float(value)
    if metrics:
        session.driver.log(metrics)
