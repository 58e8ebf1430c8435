"""Warns about a loss that is not a mean over the examples, for which averaged gradients are not exact."""

from typing import Any

import keras
import numpy as np

from .._errors import diagnostic, warn


@diagnostic()
def check_loss(model: Any) -> None:
    """Inspects the loss that the model was compiled with."""
    if _is_normalized_per_batch(model):
        warn(
            "loss-normalization",
            "the loss is not a mean over the examples, so each worker normalizes it by its own batch, "
            "and the gradient differs from that of the joined batch",
            hint='use reduction="sum_over_batch_size", and pass any mask as sample weights',
        )
    elif _relates_examples(model):
        warn(
            "loss-normalization",
            "the loss of a batch is not the mean of the losses of its halves, as with an RMSE, so the "
            "gradient differs from that of the joined batch",
            hint="to match a single process, return one loss for each example",
        )


def _relates_examples(model: Any) -> bool:
    """Tries the loss of a model with one output on a made-up batch, and on each half of it."""
    try:
        (loss,), (output,) = keras.tree.flatten(model.loss), model.outputs
        shape = [size or 2 for size in output.shape[1:]]
        targets, predictions = np.random.default_rng(0).random((2, 8, *shape), np.float32)
        targets[4:], predictions[4:] = targets[4:] / 8, predictions[4:] / 4
        # The loss may have state, which the trial must not change.
        with keras.StatelessScope():
            whole, first, second = (
                float(keras.ops.mean(loss(*(keras.ops.array(x[rows]) for x in (targets, predictions)))))
                for rows in (slice(8), slice(4), slice(4, 8))
            )
    except Exception:
        return False  # The loss needs other targets, or is a built-in one that is given by name.
    return abs(whole - (first + second) / 2) > 0.01 * (abs(first) + abs(second))


def _is_normalized_per_batch(model: Any) -> bool:
    """Whether the loss is a sum, or is divided by the sum of the sample weights or of a mask."""
    reductions = {getattr(loss, "reduction", None) for loss in keras.tree.flatten(model.loss)}
    outputs = getattr(model, "outputs", None) or ()
    is_masked = any(getattr(output, "_keras_mask", None) is not None for output in outputs)
    return is_masked or not reductions.isdisjoint(["sum", "mean_with_sample_weight"])
