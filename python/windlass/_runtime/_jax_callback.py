"""Passes arrays through a Python function from within a JAX computation, for the JAX and Keras adapters."""

import functools
import itertools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import io_callback

# JAX spends about as long on each argument of a callback as it needs to copy this many elements twice.
_SMALL_ELEMENTS = 1 << 15


@functools.partial(jax.jit, static_argnums=0)
def call_in_order(function: Callable[..., list[Any]], leaves: list[Any], *others: Any) -> list[Any]:
    """Returns `function(*others, leaves)`, which takes NumPy arrays and returns arrays like the leaves.

    JAX copies the results before the next call, and compiles again for each new function. Small leaves of one
    type cross together as one array.
    """
    places: dict[Any, list[int]] = {}
    for place, leaf in enumerate(leaves):
        # Leaves with different shardings cannot always be concatenated.
        is_small = leaf.size < _SMALL_ELEMENTS and jax.device_count() == 1
        places.setdefault(str(leaf.dtype) if is_small else place, []).append(place)
    groups, shapes = list(places.values()), [leaf.shape for leaf in leaves]

    def pack(arrays: list[Any], library: Any) -> list[Any]:
        return [
            library.concatenate([arrays[i].ravel() for i in group]) if group[1:] else arrays[group[0]]
            for group in groups
        ]

    def unpack(packed: list[Any]) -> list[Any]:
        arrays = {}
        for group, array in zip(groups, packed, strict=True):
            bounds = itertools.pairwise(
                itertools.accumulate((math.prod(shapes[i]) for i in group), initial=0)
            )
            for place, (start, end) in zip(group, bounds, strict=True):
                arrays[place] = array[start:end].reshape(shapes[place]) if group[1:] else array
        return [arrays[place] for place in range(len(shapes))]

    def on_host(packed: list[Any], *others: Any) -> list[Any]:
        return pack(function(*others, unpack([np.asarray(array) for array in packed])), np)

    packed = pack(leaves, jnp)
    results = [jax.ShapeDtypeStruct(array.shape, array.dtype) for array in packed]  # type: ignore[no-untyped-call]
    return unpack(io_callback(on_host, results, packed, *others, ordered=True))
