"""What a site of a federation does besides training."""

import math
import sys
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

from .._errors import if_script_joins, note, refused, warn
from .._state import _random
from .._windlass import Client


def discard_update(run: Client, client: int, is_site: bool = False) -> None:
    """Reports an update that is not finite, instead of pushing it."""
    owner = "this site" if is_site else f"client {client}"
    warn(
        "non-finite-update",
        f"an update of {owner} contains NaN or infinity, so it is discarded",
        hint="lower the learning rate, or check the data for NaN",
    )
    run.drop_non_finite(client)


def cannot_validate() -> Exception:
    """Returns the error for a site that only validates, but whose script does not."""
    return refused(
        "`--validate-only` requires a script that validates",
        hint=if_script_joins(
            "pass validate= to join()",
            otherwise="call windlass.torch.validate_with(), or give the trainer or fit() validation data",
        ),
    )


def run_validation(validate: Callable[[], Any]) -> tuple[int, dict[str, float]]:
    """Returns the examples and the metrics of `validate=`, without changing training's random numbers."""
    with _random.preserved():
        result = validate()
    try:
        metrics, count = result
        named = metrics if isinstance(metrics, Mapping) else {"accuracy": metrics}
        numbers, examples = {str(name): float(value) for name, value in named.items()}, int(count)
        is_valid = isinstance(result, tuple | list) and examples == count >= 0
    except (TypeError, ValueError):
        is_valid = False
    if not is_valid:
        raise refused(
            "validate= must return the metrics and the number of examples",
            hint='for example, return {"accuracy": correct / total, "loss": loss}, total',
        )
    if not 0 <= numbers.get("accuracy", 0) <= 1:
        warn(
            "invalid-metric",
            "validate= returned an accuracy outside [0, 1], which is ignored",
            hint="return a fraction",
        )
    for name in (name for name, number in numbers.items() if examples and not math.isfinite(number)):
        warn(
            "invalid-metric",
            f"the validation metric {name} is NaN or infinite, so the mean over the sites omits this site",
            hint="check the held-out data; an AUC, for example, needs examples of both classes",
        )
    return examples, numbers


def exit_after_study() -> NoReturn:
    """Ends a script that has come too late to get a model from the server."""
    note("the study ended while the script was starting, so it exits without training")
    sys.exit(0)
