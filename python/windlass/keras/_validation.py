"""Reports the results on the `validation_data` of `fit`, to a study or for a comparison."""

from collections.abc import Mapping
from typing import Any

from .._validation_log import log_validation
from ._internals import attach_state
from ._replica import KerasReplica, to_numpy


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
    examples = counted(model) or rows(fit)
    model.reset_metrics()
    replica.assign(variables, saved)
    return _with_common_names(logs), examples


def counted(model: Any) -> int:
    """Returns the examples of the latest evaluation, or 0 if a custom `test_step` has not counted them."""
    return int(to_numpy(model._loss_tracker.count)) if model._loss_tracker else 0


def rows(fit: Mapping[str, Any]) -> int:
    """Returns the length of the validation data if that is an array, and otherwise 1."""
    return int((getattr(fit.get("val_x"), "shape", None) or [1])[0] or 1)


def log(logs: Mapping[str, Any], examples: int, is_pooled: bool) -> None:
    """Reports the validation metrics of an epoch."""
    own = {name.removeprefix("val_"): value for name, value in logs.items()}
    named = {f"val_{name}": value for name, value in (own | _with_common_names(own)).items()}
    log_validation(named, examples, is_pooled)


def _with_common_names(logs: Mapping[str, Any]) -> dict[str, float]:
    metrics = {name: value for name, value in logs.items() if isinstance(value, float)}
    accuracies = [
        name for name in metrics if name == "acc" or name.endswith("accuracy") and "top" not in name
    ]
    if len(accuracies) == 1:
        metrics["accuracy"] = metrics.pop(accuracies[0])
    return metrics
