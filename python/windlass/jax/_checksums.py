"""Remembers the contents of arrays without copying them, so that the script may donate them."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


class Checksums:
    """A hash of each floating-point array, which stays on its devices until `read`."""

    def __init__(self, arrays: Mapping[str, Any]) -> None:
        # One computation cannot take arrays from different sets of devices.
        groups: dict[Any, list[str]] = {}
        for name, array in arrays.items():
            groups.setdefault(getattr(array, "sharding", None), []).append(name)
        self._groups = [(names, _hash_all([arrays[name] for name in names])) for names in groups.values()]

    def read(self) -> dict[str, int]:
        """Returns the hashes, which do not depend on the sharding."""
        return {n: h for names, hashes in self._groups for n, h in zip(names, hashes.tolist(), strict=True)}


@jax.jit
def _hash_all(arrays: list[jax.Array]) -> jax.Array:
    return jnp.stack([_hash(x.real) + 3 * _hash(x.imag) if jnp.iscomplexobj(x) else _hash(x) for x in arrays])


def _hash(array: jax.Array) -> jax.Array:
    words = jax.lax.bitcast_convert_type(array.astype(np.float32), np.uint32)
    # In a plain sum, changes to the signs or the exponents of many elements would cancel.
    parts, zeros = (words, words * (words >> 15)), (np.uint32(0), np.uint32(0))
    # On a CPU, this is ten times as fast as `sum`, which stores its terms in memory first.
    plain, mixed = jax.lax.reduce(parts, zeros, lambda a, b: (a[0] + b[0], a[1] + b[1]), range(words.ndim))
    return jnp.add(plain, mixed)
