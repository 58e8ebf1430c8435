"""Looks after the generators that outlive the calls of a simulated client's function.

Each worker has its own copy of such a generator, so clients on different workers would get the same numbers.
Those of Keras's layers are therefore reseeded for each call. So are those that the function reaches through
variables and attributes, after the first call that uses them: that call may partition the data and cache the
result. A generator in a list or a dict may belong to clients that depend on its exact sequence, for example
to derive masks that cancel. Numbers that still repeat get a warning.
"""

import contextlib
import gc
import secrets
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from .._errors import diagnostic
from .._state import _random
from .._state._own_generators import (
    digest,
    generators_in,
    in_states,
    is_unseeded_numpy,
    reachable,
    seeded_state,
    state_of,
)
from . import _agreement


class Generators:
    """The generators that clients use, except the global ones of Python, NumPy and PyTorch."""

    def __init__(self, functions: Sequence[Any]) -> None:
        self._functions = functions
        self._all: list[Any] = []
        # The generators that every client can use, and those of them that one has used.
        self._shared: list[Any] = []
        self._reseeded: list[Any] = []
        # Each `SeedGenerator` with the seed that it had when it was found.
        self._keras: dict[Any, int] = {}

    def find(self) -> None:
        """Searches what the functions can reach, and the heap for the generators of Keras."""
        # At a site, a call that is repeated must not repeat its noise.
        functions = () if _random.has_secrets() else self._functions
        named = [own for root in functions for own in reachable(root, through_containers=False)]
        named = [own for own in named if not is_unseeded_numpy(own)]
        # `Generator.spawn` draws from the seed sequence.
        sequences = [own.bit_generator.seed_seq for own in named if isinstance(own, np.random.Generator)]
        self._shared = generators_in(named + sequences)
        self._all = reachable(self._functions, through_containers=True)
        if (kind := getattr(sys.modules.get("keras.random"), "SeedGenerator", None)) is not None:
            found = {value for value in gc.get_objects() if type(value) is kind}
            for generator in found - self._keras.keys():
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
    def reseeded(self, *numbers: int) -> Iterator[None]:
        """Within the block, a used shared generator's draws follow from its state and these numbers."""
        unused = [(own, _state(own)) for own in self._shared if own not in self._reseeded]
        states = [seeded_state(own, digest((_state(own), numbers))) for own in self._reseeded]
        with in_states(self._reseeded, states):
            yield
        self._reseeded += [own for own, state in unused if _state(own) != state]

    @contextlib.contextmanager
    def recording_draws(self) -> Iterator[None]:
        """Records the first state of each generator that the block draws from, to compare between workers."""
        before = []
        with diagnostic():
            before = [(generator, _state(generator), _torch_seed(generator)) for generator in self._all]
        yield
        with diagnostic():
            for generator, state, seed in before:
                if _state(generator) != state and _torch_seed(generator) == seed:
                    _agreement.record("draws", state, type(generator).__module__.partition(".")[0])


def _state(generator: Any) -> str:
    return hex(digest(state_of(generator)))


def _torch_seed(generator: Any) -> int | None:
    """Only PyTorch's generators reveal that they have been seeded again."""
    return generator.initial_seed() if hasattr(generator, "initial_seed") else None
