"""Reports the results on the `validation_data` of `fit`, to a study or for a comparison."""

from collections.abc import Mapping
from typing import Any

from .._validation_log import log_validation
from ._internals import attach_state
from ._replica import KerasReplica, to_numpy


def has_data(fit: Mapping[str, Any]) -> bool:
    """Whether a call of `fit` with these local variables validates."""
    return fit["validation_data"] is not None


def evaluate(replica: KerasReplica, fit: Mapping[str, Any]) -> tuple[dict[str, float], int]:
    """Returns the metrics and the number of examples, and leaves the training metrics as they were."""
    model = replica.model
    attach_state(model)
    variables = model.metrics_variables
    saved = [array.copy() for array in replica.values(variables)]
    logs = model.evaluate(
        fit["val_x"],
        fit["val_y"],
        sample_weight=fit["val_sample_weight"],
        batch_size=fit["validation_batch_size"] or fit["batch_size"],
        steps=fit["validation_steps"],
        verbose=0,
        return_dict=True,
    )
    # A custom `test_step` may not count its examples.
    rows = (getattr(fit["val_x"], "shape", None) or [1])[0]
    examples = int(model._loss_tracker and to_numpy(model._loss_tracker.count) or rows)
    model.reset_metrics()
    replica.assign(variables, saved)
    return _with_common_names(logs), examples


def log(logs: Mapping[str, Any]) -> None:
    """Logs the validation metrics among those of an epoch."""
    own = {name.removeprefix("val_"): value for name, value in logs.items() if name.startswith("val_")}
    log_validation({f"val_{name}": value for name, value in (own | _with_common_names(own)).items()})


def _with_common_names(logs: Mapping[str, Any]) -> dict[str, float]:
    metrics = {name: value for name, value in logs.items() if isinstance(value, float)}
    accuracies = [
        name for name in metrics if name == "acc" or name.endswith("accuracy") and "top" not in name
    ]
    if len(accuracies) == 1:
        metrics["accuracy"] = metrics.pop(accuracies[0])
    return metrics
