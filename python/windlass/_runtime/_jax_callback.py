"""Passes arrays through a Python function from within a JAX computation, for the JAX and Keras adapters."""

import contextlib
import functools
import importlib
import itertools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import io_callback

from .._errors import refused

# JAX spends about as long on each argument of a callback as it needs to copy this many elements twice.
_SMALL_ELEMENTS = 1 << 15
# From this many elements on, the copies of `io_callback` cost more than two further calls.
_IN_PLACE_ELEMENTS = 1 << 20


@functools.partial(jax.jit, static_argnums=0)
def call_in_order(function: Callable[..., list[Any]], leaves: list[Any], *others: Any) -> list[Any]:
    """Returns `function(*others, leaves)`, which takes NumPy arrays and returns arrays like the leaves.

    JAX copies the results before the next call, and compiles again for each new function. Small leaves of one
    type cross together as one array.
    """
    _add_cpu_backend()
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
    if _can_call_in_place() and sum(leaf.size for leaf in leaves) >= _IN_PLACE_ELEMENTS:
        return unpack(_call_in_place(on_host, packed, others))
    return unpack(io_callback(on_host, _shapes_of(packed), packed, *others, ordered=True))


def _add_cpu_backend() -> None:
    """A callback gets its arguments on the CPU, which `JAX_PLATFORMS=cuda` omits.

    The script may have computed already, and JAX has no public way to add a backend after that.
    """
    with contextlib.suppress(RuntimeError):
        jax.local_devices(backend="cpu")
        return
    try:
        bridge = vars(importlib.import_module("jax._src.xla_bridge"))
        bridge["_backends"]["cpu"] = bridge["_init_backend"]("cpu")
        jax.local_devices(backend="cpu")
    except Exception as error:
        raise refused(
            "averaging gradients requires JAX's CPU backend",
            hint="add `cpu` to JAX_PLATFORMS, as in JAX_PLATFORMS=cuda,cpu",
        ) from error


def _can_call_in_place() -> bool:
    """Only the buffers of a CPU are host memory, and older versions of JAX cannot lend them."""
    return jax.__version_info__ >= (0, 10) and jax.default_backend() == "cpu" and jax.device_count() == 1


def _call_in_place(function: Callable[..., list[Any]], arrays: list[Any], others: Any) -> list[Any]:
    """Like an ordered `io_callback`, but `function` reads JAX's own buffers, and its results replace them."""
    from jax.experimental.buffer_callback import buffer_callback

    def on_buffers(_: Any, outputs: list[Any], *inputs: Any) -> None:
        views = jax.tree.map(np.asarray, inputs)
        results = function(list(views[: len(arrays)]), *views[-1])
        for output, result in zip(outputs[: len(arrays)], results, strict=True):
            np.asarray(output)[...] = result

    # A buffer callback has no order of its own, so a flag passes through it between two ordered callbacks.
    flag = io_callback(lambda: np.bool_(True), _shapes_of([np.bool_(True)])[0], ordered=True)
    buffers = [*arrays, flag]
    aliases = {place: place for place in range(len(buffers))}
    call = buffer_callback(
        on_buffers, _shapes_of(buffers), has_side_effect=True, input_output_aliases=aliases
    )
    *results, flag = call(*buffers, others)
    io_callback(lambda _: None, None, flag, ordered=True)
    return list(results)


def _shapes_of(arrays: list[Any]) -> list[Any]:
    return [jax.ShapeDtypeStruct(array.shape, array.dtype) for array in arrays]  # type: ignore[no-untyped-call]
