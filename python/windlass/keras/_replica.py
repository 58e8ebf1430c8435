"""Presents a Keras model and its optimizers to the strategies."""

import secrets
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import keras
import numpy as np
from keras.src.backend.common import global_state
from keras.src.random import seed_generator
from numpy.typing import NDArray

from .._errors import refused
from .._state import _random, _tree
from .._state._replica import Kind, Named, Replica
from . import _preprocessing
from ._internals import attach_state

# The distance between the workers' seeds. On PyTorch, seed s + 1 repeats the draws of seed s one call later.
_SEED_STRIDE = 2_654_435_761


class KerasReplica(Replica):
    """The weights of a built model."""

    has_running_loss = True

    def __init__(self, model: Any, earlier: Replica | None, is_site: bool) -> None:
        self.model, self.optimizers = model, _optimizers(model)
        # Only in a study do these statistics change during `fit`.
        self._follows_normalization = is_site
        weights = model.weights
        if not weights:
            raise refused(
                "the model has no weights when fit() begins",
                hint="build it first, by calling it on a batch or by starting it with keras.Input",
            )
        self._shapes = [tuple(weight.shape) for weight in weights]
        # Keras numbers the layers of a second model on from the first, but the servers know the first names.
        is_alike = isinstance(earlier, KerasReplica) and earlier._shapes == self._shapes
        names = list(earlier.saved_names()) if earlier is not None and is_alike else _unique_names(weights)
        self._weights = dict(zip(names, weights, strict=True))
        self._trainable = {id(v) for layer in model._flatten_layers() for v in layer._trainable_variables}
        self._kinds = {name: self._kind(weight) for name, weight in self._weights.items()}
        self.rounds_parameters = any(weight.dtype in ("float16", "bfloat16") for weight in weights)
        # What `fit` knows about the current epoch. It is saved with the metrics.
        self.epoch_state: dict[str, Any] = {}

    def _kind(self, weight: Any) -> Kind:
        if not weight.dtype.startswith(("float", "bfloat", "complex")):
            return Kind.EXACT
        if weight.trainable:
            return Kind.PARAMETER
        return Kind.FROZEN if id(weight) in self._trainable else Kind.STATISTIC

    def _all_kinds(self) -> dict[str, Kind]:
        return {
            name: self._kind(self._weights[name]) if kind is Kind.FROZEN else kind
            for name, kind in self._kinds.items()
        }

    def dtypes(self) -> dict[str, str]:
        return {name: weight.dtype for name, weight in self._weights.items()}

    def outline(self) -> Named:
        def like(weight: Any) -> NDArray[Any]:
            # As in `to_numpy`, the types that NumPy lacks are read as float32.
            dtype = np.float32 if weight.dtype.startswith(("bfloat", "float8")) else weight.dtype
            return np.broadcast_to(np.zeros((), dtype), weight.shape)

        return {name: like(self._weights[name]) for name in self.kinds()}

    def read(self, names: Collection[str]) -> Named:
        return dict(zip(names, self.values([self._weights[name] for name in names]), strict=True))

    def write(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        before = self.normalization() if self._follows_normalization else None
        self.assign([self._weights[name] for name in arrays], list(arrays.values()))
        if before is not None and before != self.normalization():
            _preprocessing.reload_normalization(self.model, retraces=True)

    def normalization(self) -> str:
        """Returns a hash of the statistics of all `Normalization` layers."""
        layers = _preprocessing.normalization_layers(self.model)
        return _tree.digest(self.values([weight for layer in layers for weight in layer.weights]))

    def values(self, variables: Sequence[Any]) -> list[NDArray[Any]]:
        """Returns the values of any variables of the model, its metrics or its optimizers."""
        if variables:
            attach_state(self.model)
        return [to_numpy(variable) for variable in variables]

    def assign(self, variables: Sequence[Any], arrays: Sequence[NDArray[Any]]) -> None:
        """The inverse of `values`."""
        if variables:
            attach_state(self.model)
        for variable, array in zip(variables, arrays, strict=True):
            # Without a copy, JAX could keep using the memory of the array.
            variable.assign(np.array(array))

    def check_weights(self) -> None:
        """Raises `Refused` if training has created weights, which the other workers would not share."""
        if len(self.model.weights) != len(self._weights):
            raise refused(
                "the model created weights during its first training step",
                hint="build all of its layers before fit(), for example by calling them on a batch",
            )

    def diverge_seeds(self, rank: int) -> None:
        """Gives this worker its own dropout masks. Rank 0 keeps those of a single process."""
        if _random.is_secret("python") and _random.has_run_seed():
            # The layers have drawn their seeds from that generator while it still had the run's seed.
            rank = secrets.randbits(30)
        states = self._seed_states() + _global_seed_state() if rank else []
        if (
            rank
            and (tf := sys.modules.get("tensorflow"))
            and (seed := tf.compat.v1.get_seed(0)[0]) is not None
        ):
            tf.random.set_seed((seed + rank * _SEED_STRIDE) % (1 << 30))
        for state, (seed, counter) in zip(states, self.values(states), strict=True):
            state.assign(np.array([(int(seed) + rank * _SEED_STRIDE) % (1 << 30), counter], state.dtype))

    def _seed_states(self) -> list[Any]:
        return [variable for variable in self.model.variables if variable.name == "seed_generator_state"]

    def learning_rates(self) -> bytes:
        """Encodes the learning rates that callbacks can change."""
        variables = [v for optimizer in self.optimizers for v in optimizer.variables]
        return np.array(self.values([v for v in variables if v.name == "learning_rate"])).tobytes()

    def shared_state(self) -> Any:
        places = {id(weight): place for place, weight in enumerate(self._weights.values())}
        return [
            ([places.get(id(v)) for v in optimizer._trainable_variables], self.values(optimizer.variables))
            for optimizer in self.optimizers
        ]

    def load_shared_state(self, state: Any, missed_steps: int) -> None:
        if len(state) != len(self.optimizers):
            raise TypeError("the model has other optimizers than before the restart")
        weights = list(self._weights.values())
        for optimizer, (places, arrays) in zip(self.optimizers, state, strict=True):
            # The optimizers of a custom `train_step` are otherwise built by their first step.
            if places and None not in places and not optimizer.built:
                optimizer.build([weights[place] for place in places])
            if not _fits(optimizer.variables, arrays):
                raise TypeError("the optimizer has other variables than before the restart")
            self.assign(optimizer.variables, arrays)
            if missed_steps and places:
                # Learning rate schedules depend on this counter.
                getattr(optimizer, "inner_optimizer", optimizer)._iterations.assign_add(missed_steps)

    def own_state(self) -> Any:
        groups = self._seed_states(), self.model.metrics_variables, _global_seed_state()
        return [self.values(variables) for variables in groups], self.epoch_state

    def load_own_state(self, state: Any) -> None:
        (seeds, metrics, global_seed), epoch_state = state
        self.epoch_state.update(epoch_state)
        if _random.is_secret("python"):
            seeds = global_seed = []
        if global_seed:
            with _random.preserved():
                self.assign([seed_generator.global_seed_generator().state], global_seed)
        for variables, arrays in (self._seed_states(), seeds), (self.model.metrics_variables, metrics):
            if _fits(variables, arrays):
                self.assign(variables, arrays)


def to_numpy(tensor: Any) -> NDArray[Any]:
    """Converts a tensor or a variable. bfloat16 becomes float32."""
    array: NDArray[Any] = np.asarray(keras.ops.convert_to_numpy(tensor))
    return array.astype(np.float32) if array.dtype.kind == "V" else array


def _optimizers(model: Any) -> list[Any]:
    """Returns the compiled optimizer, and those that a custom model keeps in its attributes."""
    found = [model.optimizer]
    for value in vars(model).values():
        items = value.values() if isinstance(value, Mapping) else value
        found += items if isinstance(value, Mapping | list | tuple) else [value]
    unique = {id(value): value for value in found if isinstance(value, keras.optimizers.Optimizer)}
    for optimizer in list(unique.values()):
        for inner in getattr(optimizer, "inner_optimizer", None), *getattr(optimizer, "optimizers", ()):
            unique.pop(id(inner), None)
    return list(unique.values())


def _unique_names(weights: Sequence[Any]) -> list[str]:
    """Layers that were built separately, or loaded from several files, can have the same path."""
    counts: Counter[str] = Counter()
    names = []
    for weight in weights:
        counts[weight.path] += 1
        names.append(weight.path if counts[weight.path] == 1 else f"{weight.path}:{counts[weight.path]}")
    return names


def _global_seed_state() -> list[Any]:
    generator = global_state.get_global_attribute("global_seed_generator")
    return [] if generator is None else [generator.state]


def _fits(variables: Sequence[Any], arrays: Sequence[NDArray[Any]]) -> bool:
    return [tuple(variable.shape) for variable in variables] == [array.shape for array in arrays]
