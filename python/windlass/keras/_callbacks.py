"""Makes a script's own callbacks work with several workers and across restarts."""

import os
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np

from .._runtime import _files
from .._runtime._launcher import world_size
from .._state import _objects

_callbacks = keras.callbacks
# These only report, and keep nothing that training depends on.
_REPORTERS = (
    _callbacks.TensorBoard,
    _callbacks.RemoteMonitor,
    _callbacks.ProgbarLogger,
    _callbacks.CSVLogger,
)
# Keras changes the sign of `min_delta` when a callback first compares metrics, also after a restart.
_NOT_STATE = ("params", "min_delta")
# An attribute that is larger than this when training begins is taken for data, and is not saved.
_STATE_BYTES_MAX = 1 << 20
_SCALARS = (type(None), bool, int, float, str, np.number, np.bool_)


def without_files(callback: Any) -> Any:
    """Returns the callback for a process that must not write files. Its decisions stay the same."""
    # These write in native code.
    if isinstance(callback, (_callbacks.TensorBoard, getattr(_callbacks, "OrbaxCheckpoint", ()))):
        return _callbacks.Callback()
    if _files.are_copies():
        return callback
    if isinstance(callback, _callbacks.ModelCheckpoint):
        callback._save_model = lambda epoch, batch, logs: callback._should_save_model(epoch, batch, logs, "")
        callback.verbose = 0
    elif isinstance(callback, _callbacks.BackupAndRestore):
        callback._save_model, callback.delete_checkpoint = lambda: None, False
    elif isinstance(callback, _callbacks.CSVLogger):
        callback.filename = os.devnull
    return callback


class CsvRows(keras.callbacks.Callback):  # type: ignore[misc]
    """A backup of the rows of a `CSVLogger`, which empties its file when a restarted script calls `fit`."""

    def __init__(self, logger: Any) -> None:
        super().__init__()
        self._logger = logger

    def on_train_begin(self, logs: Any = None) -> None:
        self._rows: list[tuple[int, dict[str, Any]]] = []

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self._rows.append((epoch, dict(logs or {})))

    def write_again(self) -> None:
        """Writes the rows from before the restart."""
        for epoch, logs in [] if self._logger.append else self._rows:
            self._logger.on_epoch_end(epoch, logs)


def with_csv_rows(callbacks: Sequence[Any]) -> list[Any]:
    """Returns the callbacks with a `CsvRows` after each `CSVLogger`."""
    extended = []
    for callback in callbacks:
        extended += (
            [callback, CsvRows(callback)] if isinstance(callback, _callbacks.CSVLogger) else [callback]
        )
    return extended


class CallbackState:
    """The attributes of callbacks that training changes, as far as they are numbers, arrays or containers."""

    def __init__(self, callbacks: Sequence[Any]) -> None:
        self._attributes: list[dict[str, Any]] = [
            {} if isinstance(c, _REPORTERS) else vars(c) for c in callbacks
        ]
        self._initial = [
            {name: value for name, value in attributes.items() if _is_setting(value)}
            for attributes in self._attributes
        ]
        # The number of workers when the loaded state was saved.
        self.workers = world_size()

    def state_dict(self) -> dict[str, Any]:
        changed = [
            {
                name: _objects.capture(value)
                for name, value in attributes.items()
                if name not in _NOT_STATE
                and initial.get(name, self) is not value
                and _size(value) is not None
            }
            for attributes, initial in zip(self._attributes, self._initial, strict=True)
        ]
        return {"workers": world_size(), "callbacks": changed}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if len(state["callbacks"]) != len(self._attributes):
            raise TypeError("fit() has other callbacks than before the restart")
        self.workers = state["workers"]
        for attributes, initial, saved in zip(
            self._attributes, self._initial, state["callbacks"], strict=True
        ):
            attributes.update({name: value for name, value in initial.items() if name not in _NOT_STATE})
            for name, captured in saved.items():
                attributes[name] = _objects.restore(
                    None if name in initial else attributes.get(name), captured
                )


def _is_setting(value: Any) -> bool:
    """Whether a value counts as unchanged for as long as the attribute refers to it."""
    size = _size(value)
    return size is not None and (isinstance(value, _SCALARS) or size > _STATE_BYTES_MAX)


def _size(value: Any) -> int | None:
    """Returns the approximate number of bytes in a value, or None if it cannot be saved."""
    if isinstance(value, _SCALARS):
        return 8
    if isinstance(value, np.ndarray):
        return None if value.dtype.kind in "OV" else value.nbytes
    if not isinstance(value, dict | list | tuple):
        return None
    sizes = [_size(item) for item in (value.items() if isinstance(value, dict) else value)]
    return None if None in sizes else sum(filter(None, sizes))
