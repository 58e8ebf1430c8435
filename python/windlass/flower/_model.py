"""Converts between Flower's ArrayRecords and the servers' flat parameters."""

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Message
from numpy.typing import NDArray

from .._clients._loop import Diverged, Update
from .._errors import refused
from .._state._layout import Flat, FlatLayout, flatten
from .._state._measures import is_finite
from .._state._statistics import as_pushed
from .._windlass import Refused
from ._records import client_of

# The largest weight of a push, which is also the limit up to which float32 holds every integer.
_INTEGER_MAX = 1 << 24
# A few times the relative rounding error of float32.
_ROUNDING_ERROR = 2.0**-21

# The name, shape and dtype of each array.
Signature = list[tuple[str, tuple[int, ...], str]]


class Model:
    """The names, shapes and dtypes of the arrays that an app trains."""

    def __init__(self, signature: Signature) -> None:
        self.signature = signature
        self._layout = FlatLayout(
            np.broadcast_to(np.zeros((), dtype), shape) for _, shape, dtype in signature
        )
        self.size, self.dtypes = self._layout.size, self._layout.dtypes
        self.variables = [(f"parameter{index}", shape) for index, shape in enumerate(self._layout.shapes)]

    @classmethod
    def of(cls, record: ArrayRecord) -> "Model":
        """Returns the model with these initial arrays."""
        for name, array in record.items():
            if array.stype != "numpy.ndarray" or np.dtype(array.dtype).kind not in "fciub":
                raise refused(
                    f"the initial array `{name}` is not a numeric NumPy array, so it cannot be averaged",
                    hint="send other data in a ConfigRecord",
                )
        model = cls([(name, tuple(array.shape), array.dtype) for name, array in record.items()])
        if model.size == 0:
            raise refused("`initial_arrays` is empty", hint="pass the model's initial parameters to start()")
        return model

    def pack(self, record: ArrayRecord, owner: str) -> Flat:
        """Returns the arrays as flat parameters. Errors refer to their source as `owner`."""
        flat = np.empty(self.size, np.float32)
        self._layout.pack(self._decode(record, owner), flat)
        self.check_finite(flat, owner)
        return flat

    def _decode(self, record: ArrayRecord, owner: str) -> Iterator[NDArray[Any]]:
        """Yields the checked arrays one at a time, so that each is used while it is still in the cache."""
        if differing := sorted({name for name, _, _ in self.signature} ^ set(record)):
            raise refused(
                f"the arrays of {owner} and the initial arrays have different keys, such as `{differing[0]}`",
                hint="return every array of `initial_arrays`, and keep private layers in `context.state`",
            )
        for name, shape, _ in self.signature:
            array = record[name].numpy()
            _check_array(array, shape, f"the array `{name}` of {owner}")
            yield array

    def unpack(self, flat: Flat, is_initial: bool = False) -> ArrayRecord:
        """Returns the global model. As in Flower, integer arrays are float64 once they have been averaged."""
        record = ArrayRecord()
        for view, (name, _, dtype) in zip(self._layout.views(flat), self.signature, strict=True):
            is_integer = np.dtype(dtype).kind in "iub"
            is_mean = is_integer and not is_initial
            record[name] = Array(_snapped(view) if is_mean else view.astype(dtype, copy=False))
        return record

    def check_finite(self, flat: Flat, owner: str) -> None:
        """Raises `Diverged` if a parameter is NaN or infinite."""
        for view, (name, _, _) in zip(self._layout.views(flat), self.signature, strict=True):
            if not is_finite(view):
                raise Diverged(f"the array `{name}` of {owner}")

    def update_of(
        self, reply: Message, values: Flat, weight_key: str, round_: int, mixed: Sequence[int] = ()
    ) -> Update | None:
        """Returns the push for a reply to a train message, or None if the client failed or has no weight.

        `mixed` is the result of `Client.mixed_variables`.
        """
        if reply.has_error():
            return None
        owner = f"client {client_of(reply.metadata.src_node_id)} in round {round_}"
        arrays = list(reply.content.array_records.values())
        metrics = [dict(record) for record in reply.content.metric_records.values()]
        if len(arrays) != 1 or len(metrics) != 1:
            raise refused(
                f"the reply of {owner} has {len(arrays)} ArrayRecords and {len(metrics)} MetricRecords",
                hint="FedAvg requires exactly one of each",
            )
        weight = metrics[0].get(weight_key)
        if not isinstance(weight, (int, float)) or not 0 <= weight <= _INTEGER_MAX or weight % 1:
            raise refused(
                f"the metric `{weight_key}` of {owner} is {'missing' if weight is None else weight}",
                hint=f"it weights the client's update, and must be a whole number from 0 to {_INTEGER_MAX}",
            )
        delta = self._layout.subtract(values, self._decode(arrays[0], owner))
        self.check_finite(delta, owner)
        if weight == 0:
            return None
        for index in mixed:
            place, statistic = self._layout.slices[index], arrays[0][self.signature[index][0]].numpy()
            delta[place] = as_pushed(flatten(statistic), values[place])
        loss = metrics[0].get("loss", metrics[0].get("train_loss"))
        return Update(delta, int(weight), loss if isinstance(loss, (int, float)) else math.nan)

    def nominal_update_of(self, reply: Message, values: Flat, weight_key: str, round_: int) -> Update:
        """Returns the push that announces a reply to a custom `aggregate_train`, which accepts any form."""
        for record in reply.content.array_records.values():
            check_finite_arrays(record, "a reply")
        with contextlib.suppress(Refused, TypeError):
            if update := self.update_of(reply, values, weight_key, round_):
                return update
        return Update(np.zeros_like(values), 1, math.nan)


def check_finite_arrays(record: ArrayRecord, owner: str) -> None:
    """Raises `Diverged` if an array contains NaN or infinity."""
    for name, array in record.items():
        is_float = array.stype == "numpy.ndarray" and array.dtype.startswith(("float", "complex"))
        if is_float and not np.isfinite(array.numpy()).all():
            raise Diverged(f"the array `{name}` of {owner}")


def _check_array(array: NDArray[Any], shape: tuple[int, ...], description: str) -> None:
    if array.shape != shape:
        raise refused(
            f"{description} has the shape {array.shape}, but the initial array has {shape}",
            hint="return the arrays in the shapes of `initial_arrays`",
        )
    if array.dtype.kind in "iu" and ((array > _INTEGER_MAX) | (array < -_INTEGER_MAX)).any():
        raise refused(
            f"{description} has integers beyond {_INTEGER_MAX}, which the servers' float32 cannot hold",
            hint="send such numbers in a ConfigRecord or MetricRecord",
        )


def _snapped(mean: NDArray[Any]) -> NDArray[Any]:
    """Removes rounding errors from whole numbers, since `load_state_dict` would truncate 29.999998 to 29."""
    whole = np.rint(mean)
    is_whole = np.abs(mean - whole) <= _ROUNDING_ERROR * np.maximum(np.abs(whole), 1)
    return np.where(is_whole, whole, mean).astype(np.float64)
