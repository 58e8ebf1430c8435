"""Adapts the learning rates of Keras optimizers: to the factor of `--lr auto`, and to shorter epochs."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import numpy as np

from .._runtime import _lr_factor
from ._internals import replaced
from ._replica import to_numpy

_Schedule = keras.optimizers.schedules.LearningRateSchedule
# The number of steps at which a schedule is evaluated to find its peak.
_SAMPLES = 50


class LearningRates:
    """The learning rates of one call of `fit`. A step counts for `pace` steps of the script's schedule."""

    def __init__(self, optimizers: Sequence[Any], pace: float) -> None:
        self._optimizers = [getattr(optimizer, "inner_optimizer", optimizer) for optimizer in optimizers]
        self._pace, self._factor = pace, _lr_factor.factor()
        self._is_applying = False

    @contextlib.contextmanager
    def adapted(self) -> Iterator[None]:
        """Within the block, steps use the adapted rates. Callbacks see them without the factor."""
        with contextlib.ExitStack() as stack:
            for optimizer in self._optimizers if self._factor is not None or self._pace != 1 else []:
                stack.enter_context(replaced(optimizer, **self._methods(optimizer)))
            yield

    def _methods(self, optimizer: Any) -> dict[str, Any]:
        own_lr, apply = optimizer._get_current_learning_rate, optimizer._backend_apply_gradients

        def current_lr() -> Any:
            if isinstance(schedule := optimizer._learning_rate, _Schedule) and self._pace != 1:
                lr = schedule(self._position(optimizer._iterations))
            else:
                lr = own_lr()
            return lr * self._factor if self._is_applying and self._factor is not None else lr

        def apply_with_factor(*args: Any, **kwargs: Any) -> Any:
            with replaced(self, _is_applying=True):
                return apply(*args, **kwargs)

        return {"_get_current_learning_rate": current_lr, "_backend_apply_gradients": apply_with_factor}

    def _position(self, steps: Any) -> Any:
        return keras.ops.cast(keras.ops.round(keras.ops.cast(steps, "float32") * self._pace), steps.dtype)

    def report(self, steps: int) -> None:
        """Records the highest learning rate of the latest epoch, which had this many steps."""
        for optimizer in self._optimizers if self._factor is not None else []:
            if isinstance(schedule := optimizer._learning_rate, _Schedule):
                end = int(to_numpy(optimizer._iterations))
                sampled = np.unique(np.linspace(max(end - steps, 0), max(end - 1, 0), _SAMPLES).round())
                lrs = [schedule(round(step * self._pace)) for step in sampled.tolist()]
            else:
                lrs = [optimizer.learning_rate]
            _lr_factor.scaled(max(float(to_numpy(lr)) for lr in lrs))
