"""Gives the unseeded generator objects of an unedited script the same numbers on all workers.

That holds only where the script may split its data. While it trains, these generators have entropy from the
operating system again, because it may draw its batches or its noise from them.
"""

import gc
import random
import secrets
import sys
import weakref
from collections import Counter
from typing import Any

import numpy as np

from .._state._own_generators import digest
from ._sources import is_user_file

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
    seed_python, shared = random.Random.seed, random.seed.__self__  # type: ignore[attr-defined]

    def seed_unless_given(self: random.Random, a: Any = None, version: int = 2) -> None:
        frame = sys._getframe(1)
        while frame.f_back is not None and frame.f_globals.get("__name__") == "random":
            frame = frame.f_back
        _python_generators.pop(self, None)
        # Libraries use such generators for names that must be unique.
        if a is None and _common is not None and is_user_file(frame.f_code.co_filename):
            a = _next_seed("")
            if self is not shared:
                _python_generators[self] = a
        seed_python(self, a, version)

    random.Random.seed = seed_unless_given  # type: ignore[method-assign]
    random.seed = shared.seed
    # Every unseeded generator of NumPy gets its entropy from this function.
    np.random.bit_generator.randbits = _numpy_entropy  # type: ignore[attr-defined]


def _numpy_entropy(bits: int) -> int:
    global _has_new_entropy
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
