"""Gives the generators that a stream creates without a seed the same one on every worker."""

import random
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
from torch.utils.data import get_worker_info

from ..._state import _own_generators
from .. import _patches

_thread = threading.local()
# Unlike NumPy's generators, these do not reveal where their seed came from.
_unseeded_python: weakref.WeakSet[random.Random] = weakref.WeakSet()


def install() -> None:
    """Intercepts the creation of generators without a seed."""
    _patches.Patch(random.Random, "seed").install(_seed_python)
    _patches.Patch(np.random.bit_generator, "randbits").install(_numpy_entropy)


def current() -> random.Random | None:
    """Returns the source of seeds, if this thread is reading a stream."""
    return getattr(_thread, "entropy", None)


def activate(entropy: random.Random | None) -> random.Random | None:
    """Replaces the operating system's entropy in this thread, or stops doing so. Returns the old source."""
    previous, _thread.entropy = current(), entropy
    return previous


def is_unseeded(generator: Any) -> bool:
    """Whether the script has created a generator without a seed."""
    return generator in _unseeded_python or _own_generators.is_unseeded_numpy(generator)


def _seed_python(original: Callable[..., None], generator: Any, a: Any = None, version: int = 2) -> None:
    if type(generator) is random.Random:
        _unseeded_python.discard(generator)
        if a is None and not _is_naming_temporary_files():
            _unseeded_python.add(generator)
            a = common_bits(128)
    original(generator, a, version)


def _is_naming_temporary_files() -> bool:
    frame: Any = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") != "tempfile":
        frame = frame.f_back
    return frame is not None


def _numpy_entropy(original: Callable[[int], int], bits: int) -> int:
    return common_bits(bits) or original(bits)


def common_bits(bits: int) -> int | None:
    """Returns a seed that differs only between the processes of a loader, or None outside a stream."""
    if (entropy := current()) is None:
        return None
    process = getattr(get_worker_info(), "id", None)
    return _own_generators.digest((entropy.getrandbits(bits), process)) % (1 << bits)
