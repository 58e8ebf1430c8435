"""Calls the host once from a JAX computation, however many devices that runs on."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .._errors import refused
from .._runtime._jax_callback import call_in_order
from .._state._objects import put_like

# Newer versions have `reshard`, and build pmap on shard_map.
_IS_OLD_JAX = jax.__version_info__ < (0, 8, 1)
# Takes the number of examples and the leaves, and returns arrays like the leaves.
OnHost = Callable[[Any, list[Any]], list[Any]]


def through_host(function: OnHost, examples: Any, leaves: list[Any]) -> list[Any]:
    """Returns the results of `function`, which are sharded like the leaves."""
    if jax.device_count() == 1:
        return list(call_in_order(function, leaves, examples))
    if _runs_per_device():
        raise refused(
            "windlass.jax.average() cannot be called under jax.pmap or shard_map, which would run it once "
            "per device",
            hint="return jax.lax.pmean(grads, axis_name) from the mapped function and call average() on the "
            "result, or use jax.jit with sharded arrays",
        )
    # Outside jit, each leaf may be on other devices.
    arguments = jax.tree.map(lambda x: x if _is_traced(x) else np.asarray(x), (examples, leaves))
    results = zip(_call_sharded(function, *arguments), leaves, strict=True)
    return [result if _is_traced(result) else put_like(result, leaf) for result, leaf in results]


@functools.partial(jax.jit, static_argnums=0)
def _call_sharded(function: OnHost, examples: Any, leaves: list[Any]) -> list[Any]:
    results = call_in_order(function, leaves, examples)
    return [_shard_like(result, leaf) for result, leaf in zip(results, leaves, strict=True)]


def _shard_like(result: Any, leaf: Any) -> Any:
    """A callback's result is on one device, which JAX can neither return nor shard directly."""
    if not _IS_OLD_JAX and (sharding := jax.typeof(leaf).sharding).mesh.size > 1:
        whole = jax.NamedSharding(sharding.mesh, jax.P())  # type: ignore[no-untyped-call]
        if sharding.mesh.explicit_axes:
            result = jax.sharding.reshard(jax.sharding.reshard(result, whole), sharding)
        else:
            result = jax.lax.with_sharding_constraint(result, whole)  # type: ignore[no-untyped-call]
    # This computes nothing, but passes on a sharding that the compiler has chosen.
    return jnp.where(True, result, leaf)


def _is_traced(value: Any) -> bool:
    return isinstance(value, jax.core.Tracer)


def _runs_per_device() -> bool:
    if _IS_OLD_JAX:
        axes = vars(jax.core)["unsafe_get_axis_names_DO_NOT_USE"]()
    else:
        axes = jax.sharding.get_abstract_mesh().manual_axes
    return any(jax.lax.psum(1, axis) > 1 for axis in axes)  # type: ignore[no-untyped-call]
