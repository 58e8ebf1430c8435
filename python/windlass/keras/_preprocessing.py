"""Deals with preprocessing layers that each worker has adapted to its own data."""

import gc
import sys
import zlib
from typing import Any

import keras

_LOOKUPS = (keras.layers.StringLookup, keras.layers.IntegerLookup)


def reload_normalization(model: Any) -> None:
    """Makes `Normalization` layers use their weights. They compute with copies, which `adapt` has made."""
    for layer in model._flatten_layers():
        if isinstance(layer, keras.layers.Normalization) and layer.weights:
            layer.finalize_state()
            model.test_function = model.predict_function = None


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
