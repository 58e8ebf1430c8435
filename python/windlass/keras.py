"""Distributed training of a Keras model, through a callback for `model.fit`."""

from collections.abc import Callable
from typing import Any

import keras
import numpy as np

from . import _launcher
from ._run import Run

__all__ = ["Share"]


class Share(keras.callbacks.Callback):  # type: ignore[misc]
    """A callback that synchronizes the model's weights with the other workers after every batch.

    A new run starts from the weights of rank 0, and `fit` ends with the same final weights on every worker.
    Each worker keeps its own optimizer state. Without the launcher, the callback does nothing.

    Args:
        batch_size: The batch size that you pass to `fit`. It is used to count examples, and as the weight of
            this worker's updates in an average.
        evaluate: A function that takes the model and returns an accuracy or a dict of metrics, as
            `model.evaluate(x, y, return_dict=True)` does. A separate process calls it during training.

    Raises:
        Refused: From `fit`, if the model differs between workers, the script has already joined, or the mode
            is federated.
        RunEnded: From `fit`, if the run fails or the servers cannot be reached.

    Example:
        x, y = windlass.shard(x, y)
        model.fit(x, y, batch_size=64, callbacks=[windlass.keras.Share(batch_size=64)])
    """

    def __init__(self, batch_size: int = 32, evaluate: Callable[[Any], Any] | None = None) -> None:
        super().__init__()
        self._batch_size, self._evaluate = batch_size, evaluate
        self._run: Run | None = None

    def _variables(self) -> list[Any]:
        # Integer variables, such as counters, stay local to each worker.
        return [v for v in self.model.weights if keras.backend.is_float_dtype(v.dtype) and v.path]

    def _load(self, arrays: list[Any]) -> None:
        for variable, array in zip(self._variables(), arrays, strict=True):
            variable.assign(array)

    def _arrays(self) -> list[Any]:
        return [keras.ops.convert_to_numpy(variable) for variable in self._variables()]

    def _load_and_evaluate(self, arrays: list[Any]) -> Any:
        assert self._evaluate is not None
        self._load(arrays)
        return self._evaluate(self.model)

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Internal: joins the run."""
        named = {v.path: a for v, a in zip(self._variables(), self._arrays(), strict=True)}
        evaluate = None if self._evaluate is None else self._load_and_evaluate
        self._run = Run(named, examples=_launcher.epoch_examples, evaluate=evaluate)
        if not self._run.is_alone:
            self._load(self._run.arrays())

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Internal: synchronizes the weights if that is due."""
        if self._run is None or self._run.is_alone:
            return
        if self._run.is_due(self._batch_size):
            loss = float(np.asarray((logs or {}).get("loss", np.nan)))
            self._load(self._run.share_now(self._arrays(), loss))

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        """Internal: waits for the other workers, and loads the final weights."""
        if self._run is not None and not self._run.is_alone:
            self._load(self._run.finish(self._arrays()))
