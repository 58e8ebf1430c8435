"""Deals with preprocessing layers that each worker has adapted to its own data."""

import gc
import sys
import zlib
from typing import Any

import keras

_LOOKUPS = (keras.layers.StringLookup, keras.layers.IntegerLookup)


def normalization_layers(model: Any) -> list[Any]:
    """Returns the `Normalization` layers whose statistics are weights."""
    layers = model._flatten_layers()
    return [layer for layer in layers if isinstance(layer, keras.layers.Normalization) and layer.weights]


def reload_normalization(model: Any, retraces: bool = False) -> None:
    """Makes `Normalization` layers use their weights. They and any compiled steps compute with copies."""
    for layer in normalization_layers(model):
        layer.finalize_state()
        model.test_function = model.predict_function = None
    if retraces:
        if keras.backend.backend() == "jax":
            sys.modules["jax"].clear_caches()
        model.make_train_function(force=True)


def vocabulary_hash() -> int | None:
    """Returns a hash of all vocabularies, or None if the script has none.

    This searches the whole process, because such layers are usually part of the input pipeline.
    """
    if "tensorflow" not in sys.modules:
        return None
    # `TextVectorization` contains a `StringLookup`.
    layers: list[Any] = [value for value in gc.get_objects() if issubclass(type(value), _LOOKUPS)]
    hashes = {zlib.crc32(repr(layer.get_vocabulary()).encode()) for layer in layers}
    return sum(hashes) if hashes else None
