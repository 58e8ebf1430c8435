"""Looks after the generators that outlive the calls of a simulated client's function.

Each worker has its own copy of such a generator, so clients on different workers would get the same numbers.
Those of Keras's layers are reseeded for each call. The script's own only get a warning, because it may depend
on their exact sequence, for example to derive masks that cancel.
"""

import contextlib
import gc
import hashlib
import pickle
import random
import secrets
import sys
from collections.abc import Iterator
from typing import Any

import numpy as np

from .._state import _random
from . import _agreement


class Generators:
    """The generators in this process, except the global ones of Python, NumPy and PyTorch."""

    def __init__(self) -> None:
        self._own: list[Any] = []
        # Each `SeedGenerator` with the seed that it had when it was found.
        self._keras: dict[Any, int] = {}

    def find(self) -> None:
        """Searches the whole heap."""
        kinds = {random.Random, np.random.Generator, np.random.RandomState, np.random.SeedSequence}
        methods: list[Any] = [random.random, np.random.rand]
        global_ids = {id(method.__self__) for method in methods}
        if (torch := sys.modules.get("torch")) is not None:
            kinds.add(torch.Generator)
            global_ids.update(map(id, [torch.default_generator, *torch.cuda.default_generators]))
        # The garbage collector does not track PyTorch's generators, only the objects that refer to them.
        heap, kind_ids = gc.get_referents(*gc.get_objects()), set(map(id, kinds))
        found = {id(value): value for value in heap if id(type(value)) in kind_ids}
        self._own = [generator for key, generator in found.items() if key not in global_ids]
        if (kind := getattr(sys.modules.get("keras.random"), "SeedGenerator", None)) is not None:
            for generator in {value for value in heap if type(value) is kind} - self._keras.keys():
                # One that was created during tracing cannot be read. Each backend has its own error.
                with contextlib.suppress(Exception):
                    self._keras[generator] = abs(int(generator.state.numpy()[0]))

    def reseed_keras(self, *numbers: int) -> None:
        """Layers with equal seeds stay equal, as they must to augment an image and its mask alike."""
        secret = secrets.randbits(64) if _random.is_secret("python") else 0
        for generator, first_seed in self._keras.items():
            seed = _random.derive(first_seed, secret, *numbers) % (1 << 30)
            generator.state.assign(np.array([seed, 0], generator.state.dtype))

    @contextlib.contextmanager
    def recording_draws(self) -> Iterator[None]:
        """Records the first state of each generator that the block draws from, to compare between workers."""
        before, keys = [(_state(generator), _torch_seed(generator)) for generator in self._own], _jax_keys()
        yield
        for generator, (state, seed) in zip(self._own, before, strict=True):
            if _state(generator) != state and _torch_seed(generator) == seed:
                _agreement.record("draws", state, type(generator).__module__.partition(".")[0])
        # A script advances a key by replacing it.
        for key in keys - _jax_keys():
            _agreement.record("draws", key, "jax")


def _state(generator: Any) -> str:
    if isinstance(generator, random.Random):
        return _digest(generator.getstate())
    if isinstance(generator, np.random.Generator):
        return _digest(generator.bit_generator.state)
    if isinstance(generator, np.random.RandomState):
        return _digest(generator.get_state(legacy=False))
    if isinstance(generator, np.random.SeedSequence):
        return _digest(generator.state)
    return _digest(generator.get_state().numpy())


def _digest(state: object) -> str:
    return hashlib.sha256(pickle.dumps(state)).hexdigest()


def _torch_seed(generator: Any) -> int | None:
    """Only PyTorch's generators reveal that they have been seeded again."""
    return generator.initial_seed() if hasattr(generator, "initial_seed") else None


def _jax_keys() -> set[str]:
    # Keras imports JAX with any backend, and asking for arrays would then make JAX take a GPU.
    if (jax := sys.modules.get("jax")) is None or "keras" in sys.modules:
        return set()
    gc.collect()
    arrays = jax.live_arrays()
    return {_digest(array.tolist()) for array in arrays if array.shape == (2,) and array.dtype == np.uint32}
