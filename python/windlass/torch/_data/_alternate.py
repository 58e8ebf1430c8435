"""Switches the global generators between two states, cheaply enough to do so for every batch."""

import ctypes
import random
from typing import Any, NamedTuple

import numpy as np
import torch

from ..._state import _random

# The state of NumPy's Mersenne Twister consists of 624 words and a position.
_TWISTER_BYTES = 625 * 4


class _NumpyState(NamedTuple):
    state: Any
    # The generator's memory in that state, if any draw is certain to change it.
    memory: bytes | None = None


class AlternateState:
    """A second state of all global generators."""

    def __init__(self, state: dict[str, Any]) -> None:
        self._python, self._torch, self._gpus = (
            random.getstate(),
            torch.get_rng_state(),
            _random.capture_gpus(),
        )
        self._numpy = self._active_numpy = _read_numpy(_NumpyState(None))
        self.swap()
        _random.restore_all(state)
        self._active_numpy = _NumpyState(None)
        self.swap()

    def swap(self) -> None:
        """Exchanges this state with that of the generators."""
        cpu = torch.default_generator
        current = random.getstate(), _read_numpy(self._active_numpy), cpu.get_state(), _random.capture_gpus()
        random.setstate(self._python)
        np.random.set_state(self._numpy.state)
        cpu.set_state(self._torch)
        if self._gpus:
            _random.restore_gpus(self._gpus)
        self._active_numpy = self._numpy
        self._python, self._numpy, self._torch, self._gpus = current


def _read_numpy(previous: _NumpyState) -> _NumpyState:
    """`np.random.get_state` costs more than the rest of a switch, so it is called only after a change."""
    generator = np.random.get_bit_generator()
    if type(generator) is not np.random.MT19937:
        return _NumpyState(np.random.get_state(legacy=False))
    memory = ctypes.string_at(generator.ctypes.state_address, _TWISTER_BYTES)
    if memory == previous.memory:
        return previous
    state: Any = np.random.get_state()
    name, words, position, has_gaussian, gaussian = state
    # `set_state` reads a list several times faster than an array.
    return _NumpyState(
        (name, words.tolist(), position, has_gaussian, gaussian), None if has_gaussian else memory
    )
