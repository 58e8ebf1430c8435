"""Gives the unseeded generator objects of an unedited script the same numbers on all workers.

That holds only where the script may split its data. While it trains, these generators have entropy from the
operating system again, because it may draw its batches or its noise from them.
"""

import functools
import gc
import random
import secrets
import sys
import traceback
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np

from .._state._own_generators import digest, is_unseeded_numpy
from ._sources import is_user_file

# Returns a seed of this many bits while a stream is being read, which takes precedence.
stream_bits: Callable[[int], int | None] = lambda _: None  # noqa: E731

_seed_python_originally = random.Random.seed
# Unlike NumPy's generators, these do not reveal where their seed came from.
_unseeded_python = weakref.WeakSet[random.Random]()
# What the seeds follow from, or None while the workers draw their own.
_common: tuple[int, ...] | None = None
_is_installed = False
# The seeds that each package has been given since then. A library may need some on only one worker.
_counts = Counter[str]()
# The seeds that NumPy has been given, and whether a generator with one of them has yet to be found.
_entropies: set[int] = set()
_has_new_entropy = False
_numpy_generators: list[Any] = []
_python_generators = weakref.WeakKeyDictionary[random.Random, int]()


def install(seed: int) -> None:
    """From now on, `np.random.default_rng()`, `random.Random()` and the like follow from this seed."""
    global _common, _is_installed
    _common, _is_installed = (seed,), True
    intercept()


@functools.cache
def intercept() -> None:
    """Intercepts the creation of generators without a seed."""
    random.Random.seed = _seed_python  # type: ignore[method-assign]
    # Every unseeded generator of NumPy gets its entropy from this function.
    np.random.bit_generator.randbits = _numpy_entropy  # type: ignore[attr-defined]


def is_unseeded(generator: Any) -> bool:
    """Whether the script has created a generator without a seed."""
    return generator in _unseeded_python or is_unseeded_numpy(generator)


def _seed_python(self: random.Random, a: Any = None, version: int = 2) -> None:
    if type(self) is random.Random:
        _unseeded_python.discard(self)
        _python_generators.pop(self, None)
        callers = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
        caller = next(frame for frame in callers if frame.f_globals.get("__name__") != "random")
        if a is None and caller.f_globals.get("__name__") != "tempfile":
            _unseeded_python.add(self)
            a = stream_bits(128)
            # Libraries use such generators for names that must be unique.
            if a is None and _common is not None and is_user_file(caller.f_code.co_filename):
                a = _python_generators[self] = _next_seed("")
    _seed_python_originally(self, a, version)


def _numpy_entropy(bits: int) -> int:
    global _has_new_entropy
    if (entropy := stream_bits(bits)) is not None:
        return entropy
    frame = sys._getframe(1)
    package = "" if is_user_file(frame.f_code.co_filename) else frame.f_globals.get("__name__", "")
    if _common is None or package.startswith("windlass."):
        return secrets.randbits(bits)
    _entropies.add(entropy := _next_seed(package.partition(".")[0]) % (1 << bits))
    _has_new_entropy = True
    return entropy


def _next_seed(package: str) -> int:
    _counts[package] += 1
    return digest(repr((_common, package, _counts[package])))


def own_count() -> int:
    """Returns how many generators the script's own code has been given a common seed for."""
    return _counts[""]


def separate() -> None:
    """Gives each worker its own numbers."""
    global _common, _has_new_entropy, _numpy_generators
    if _common is None:
        return
    _common = None
    if _has_new_entropy:
        found = (value for value in gc.get_objects() if issubclass(type(value), np.random.BitGenerator))
        _numpy_generators = [bits for bits in found if _is_followed(bits)]
        _has_new_entropy = False
    for bits in _numpy_generators:
        bits.state = type(bits)(secrets.randbits(128)).state
    for generator in list(_python_generators):
        generator.setstate(random.Random(secrets.randbits(128)).getstate())


def _is_followed(bits: Any) -> bool:
    entropy = getattr(bits.seed_seq, "entropy", None)
    return isinstance(entropy, int) and entropy in _entropies and bits is not np.random.get_bit_generator()


def unite(*numbers: int) -> None:
    """Gives all workers the same numbers again, which follow from these."""
    global _common
    if not _is_installed:
        return
    _common = numbers
    _counts.clear()
    for bits in filter(_is_followed, _numpy_generators):
        bits.state = type(bits)([*numbers, bits.seed_seq.entropy, *bits.seed_seq.spawn_key]).state
    for generator, seed in list(_python_generators.items()):
        generator.setstate(random.Random(digest(repr((numbers, seed)))).getstate())
