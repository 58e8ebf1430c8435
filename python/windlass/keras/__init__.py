"""Distributed training of a Keras model, through a callback for `model.fit`."""

from collections.abc import Callable, Sequence
from typing import Any

import keras

from .._runtime._launcher import is_alone
from . import _fit

__all__ = ["Share"]

if not is_alone():
    _fit.warn_about_unshared_fits()


class Share(keras.callbacks.Callback):  # type: ignore[misc]
    """A callback that makes all workers train one model. List it before `TensorBoard`.

    In sync mode, the workers average their gradients before the optimizer applies them. In the other modes,
    each worker runs its own optimizer and pushes the change in its weights. A worker pushes after every
    batch, or after every epoch in federated modes. Each `fit` starts from the weights of rank 0, and ends
    with the same weights on every worker. After a restart, `fit` continues at the checkpoint. Without the
    launcher, the callback does nothing.

    At a site of a study, every global model is evaluated on the `validation_data` or `validation_split` of
    `fit`, and the metrics are sent to the organizer.

    Args:
        batch_size: The size of a batch, if Keras cannot determine the size in advance, as with a `PyDataset`.
            This argument only determines how often the model is evaluated. Examples are counted from the
            batches themselves.
        evaluate: A function that takes the model and returns an accuracy or a dict of metrics, as
            `model.evaluate(x, y, return_dict=True)` does. A separate process calls the function during
            training.
        local: In federated modes, the names of the weights that stay with this worker, such as
            `["*head/*"]`, where `*` matches any text. These weights are never sent, but this worker's final
            model includes them.

    Raises:
        Refused: From `fit`, if the model differs between workers, the version of Keras is not supported, or
            a custom `train_step` bypasses the model's Keras optimizers in sync mode.
        RunEnded: From `fit`, if training diverges, the run fails or the servers cannot be reached.

    Example:
        x, y = windlass.shard(x, y)
        model.fit(x, y, batch_size=64, epochs=10, callbacks=[windlass.keras.Share()])
    """

    def __init__(
        self,
        batch_size: int = 32,
        evaluate: Callable[[Any], Any] | None = None,
        *,
        local: str | Sequence[str] = (),
    ) -> None:
        super().__init__()
        self._options = _fit.Options(batch_size, evaluate, local)

    def set_model(self, model: Any) -> None:
        """Internal: adds the callbacks that do the work to the list that this one is in."""
        super().set_model(model)
        if not is_alone():
            _fit.attach(self._options)
