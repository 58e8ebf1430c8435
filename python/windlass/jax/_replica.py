"""Presents a pytree of JAX arrays to the strategies."""

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from .._errors import refused
from .._runtime._launcher import report_changed_resume
from .._state import _tree
from .._state._progress import Progress
from .._state._replica import Kind, Named, Replica
from ._checksums import Checksums

# The last part of the name of a running mean or variance, such as `['mean']`, `.var` or `['var'].value`.
_MOMENT = re.compile(r"(?:\['|\.)(mean|var)(?:'\])?(?:\.value)?$")


class TreeReplica(Replica):
    """The leaves that the script has passed last. Those that are not arrays or numbers are passed through."""

    is_copy = True

    def __init__(self, tree: Any, wait: Callable[[], None]) -> None:
        paths, self._structure = jax.tree_util.tree_flatten_with_path(tree)
        self._leaves, self._wait = [leaf for _, leaf in paths], wait
        # A single array is a tree too, but its path is empty.
        self._places = {
            jax.tree_util.keystr(path) or "params": place
            for place, (path, leaf) in enumerate(paths)
            if _is_array(leaf)
        }
        self._writers = {name: _writer(self._leaves[place]) for name, place in self._places.items()}
        self._shapes = {name: np.shape(self._leaves[place]) for name, place in self._places.items()}
        # The latest sharding of each leaf that the script has placed itself.
        self._shardings: dict[str, Any] = {}
        self._record_shardings()
        self._kinds = {name: self._kind(name) for name in self._places}
        self.floats = [name for name, kind in self._kinds.items() if kind is not Kind.EXACT]
        self.rounds_parameters = any(self._dtype(name).itemsize < 4 for name in self.floats)
        self.progress: Progress | None = None
        self.is_finishing = False
        # A hash of the first batch of the epoch in progress.
        self.first_batch: str | None = None

    def _record_shardings(self) -> None:
        for name, place in self._places.items():
            if getattr(leaf := self._leaves[place], "committed", False):
                self._shardings[name] = leaf.sharding

    def _dtype(self, name: str) -> Any:
        leaf = self._leaves[self._places[name]]
        return leaf.dtype if hasattr(leaf, "dtype") else np.asarray(leaf).dtype

    def _kind(self, name: str) -> Kind:
        if not jnp.issubdtype(self._dtype(name), jnp.inexact):
            return Kind.EXACT
        moment = _MOMENT.search(name)
        is_moment = moment is not None and all(
            name[: moment.start(1)] + other + name[moment.end(1) :] in self._places
            for other in ("mean", "var")
        )
        return Kind.STATISTIC if is_moment or "batch_stats" in name else Kind.PARAMETER

    def _all_kinds(self) -> dict[str, Kind]:
        return self._kinds

    def dtypes(self) -> dict[str, str]:
        return {name: str(self._dtype(name)) for name in self._places}

    def read(self, names: Collection[str]) -> Named:
        return {name: _to_numpy(self._leaves[self._places[name]]) for name in names}

    def write(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        self._record_shardings()
        for name, array in arrays.items():
            self._leaves[self._places[name]] = self._writers[name](array, self._shardings.get(name))

    def wait_for_steps(self) -> None:
        self._wait()

    def copy_floats(self) -> Named:
        """Returns the floating-point leaves in memory that survives if the script donates its arrays."""
        return self.copy(self.floats)

    def hash_floats(self) -> Checksums:
        """Starts to hash the floating-point leaves on their devices."""
        return Checksums({name: self._leaves[self._places[name]] for name in self.floats})

    def digest_of_keys(self) -> str:
        """Returns a hash of the random keys. Those of `jax.random.PRNGKey` are plain uint32 arrays."""
        return digest([x for x in self._leaves if _is_key(x) or getattr(x, "dtype", None) == np.uint32])

    def adopt(self, tree: Any) -> None:
        """Replaces the leaves by those of the script, after checking their shapes."""
        leaves, structure = jax.tree_util.tree_flatten(tree)
        hint = "pass a pytree with the structure and the shapes that join() got"
        if len(leaves) != len(self._leaves):
            raise refused(f"got {len(leaves)} leaves, but the run has {len(self._leaves)}", hint=hint)
        for name, shape in self._shapes.items():
            if (found := np.shape(leaves[self._places[name]])) != shape:
                raise refused(f"{name} has the shape {list(found)} instead of {list(shape)}", hint=hint)
        self._leaves, self._structure = leaves, structure

    def tree(self, exact_from: Any = None) -> Any:
        """Returns the pytree, optionally with the integers and random keys of another."""
        if exact_from is not None:
            floats = {self._places[name] for name in self.floats}
            others = jax.tree_util.tree_leaves(exact_from)
            self._leaves = [self._leaves[i] if i in floats else other for i, other in enumerate(others)]
        return jax.tree_util.tree_unflatten(self._structure, self._leaves)

    def shared_state(self) -> bool:
        """Returns whether a restart would give the parameters back to the script, as a part of `state=`."""
        if self.progress is None or self.is_finishing or not self.progress.steps:
            return True
        state = [] if self.progress.loop is None else self.progress.loop.state
        saved = jax.tree_util.tree_leaves([state, [getattr(value, "__dict__", None) for value in state]])
        return {id(self._leaves[self._places[name]]) for name in self.floats} <= set(map(id, saved))

    def load_shared_state(self, state: bool, missed_steps: int) -> None:
        if not state and not self.is_finishing:
            raise TypeError("the script did not keep its latest parameters in the state= of its loop")

    def own_state(self) -> str | None:
        return self.first_batch

    def load_own_state(self, state: str | None) -> None:
        if None not in (state, self.first_batch) and state != self.first_batch:
            report_changed_resume(
                "resumed-order",
                "after the restart, the interrupted epoch has other batches than before, so some of its "
                "examples are repeated and others are skipped",
                hint="derive the order from the epoch number, as in jax.random.fold_in(key, epoch)",
            )


def digest(tree: Any) -> str:
    """Returns a hash of the numbers in a pytree."""
    arrays = (_to_numpy(leaf) for leaf in jax.tree_util.tree_leaves(tree) if _is_array(leaf))
    return _tree.digest(array for array in arrays if array.dtype.kind != "O")


def _is_array(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | np.ndarray | np.generic | int | float | complex)


def _is_key(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _to_numpy(leaf: Any) -> NDArray[Any]:
    array = np.asarray(jax.random.key_data(leaf) if _is_key(leaf) else leaf)
    return array.astype(np.float32) if array.dtype.kind == "V" else array


def _writer(leaf: Any) -> Callable[[NDArray[Any], Any], Any]:
    """Returns a function that makes a leaf like this one, in new memory and with a given sharding."""
    if _is_key(leaf):
        implementation = jax.random.key_impl(leaf)
        return lambda data, sharding: jax.device_put(
            jax.random.wrap_key_data(jnp.array(data), impl=implementation), sharding
        )
    dtype = leaf.dtype if hasattr(leaf, "dtype") else np.asarray(leaf).dtype
    if isinstance(leaf, int):
        kind = type(leaf)
        return lambda array, _: kind(array)
    if not isinstance(leaf, jax.Array) and not jnp.issubdtype(dtype, jnp.inexact):
        # By default, JAX would truncate these to 32 bits.
        return lambda array, _: np.array(array, dtype)
    return lambda array, sharding: jax.device_put(np.array(array, dtype), sharding)
