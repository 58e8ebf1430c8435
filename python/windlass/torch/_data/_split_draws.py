"""Separates the noise from the shuffles in a stream that the script splits among the workers itself.

The workers must agree on any order that precedes the split, but should not add the same noise. Each line of
code that calls a global generator therefore gets a generator of its own, whose seed includes the rank unless
the call may decide an order. A line that runs more often on one worker then has no effect on the others.
"""

import contextlib
import functools
import inspect
import random
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch.nn import functional
from torch.utils.data import get_worker_info

from ..._runtime._launcher import rank
from ..._state import _own_generators, _random
from .. import _patches

SHUFFLES = {"shuffle", "sample", "permutation", "permuted", "randperm"}
# These flip and crop images, but they also drive shuffle buffers and interleave files.
CHOICES = {"random", "rand", "random_sample", "uniform", "randint", "randrange", "integers"}
CHOICES |= {"choice", "choices", "multinomial"}
NOISE = {"gauss", "normal", "normalvariate", "standard_normal", "multivariate_normal", "randn", "randn_like"}
NOISE |= {"rand_like", "bernoulli", "binomial", "poisson", "laplace", "beta", "betavariate", "lognormal"}
NOISE |= {"dropout"}
_SEEDING = {"seed", "manual_seed", "setstate", "set_state", "set_rng_state"}
_AUGMENTATION_PACKAGES = {"torchvision", "torchaudio", "albumentations", "kornia"}

_PATCHES = [
    (library, _patches.Patch(module, name))
    for library, module in [("python", random), ("numpy", np.random), ("torch", torch), ("torch", functional)]
    for name in SHUFFLES | CHOICES | NOISE | _SEEDING
    if callable(vars(module).get(name))
]
_thread, _lock = threading.local(), threading.Lock()
_readers = 0


class SplitDraws:
    """The generators of one epoch. In a stream that `sorts`, even noise may decide an order."""

    def __init__(self, key: object, sorts: bool) -> None:
        self._key, self._sorts = (key, rank()), sorts
        self._generators: dict[object, Any] = {}
        # The libraries that the stream has seeded itself, and whose numbers it may therefore rely on.
        self._seeded_by_stream: set[str] = set()

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Within the block, and in the processes that it forks, this thread draws from these generators."""
        outer, _thread.draws = getattr(_thread, "draws", None), self
        _count_readers(1)
        try:
            yield
        finally:
            _count_readers(-1)
            _thread.draws = outer

    def generator_for(self, library: str, name: str, caller: FrameType) -> Any:
        """Returns the generator for a call, or None for the global one."""
        module = caller.f_globals.get("__name__", "")
        package = module.partition(".")[0]
        if name in _SEEDING and package not in ("torch", "windlass"):
            self._seeded_by_stream.add(library)
        if name in _SEEDING or library in self._seeded_by_stream:
            return None
        place = (library, name, module, caller.f_lineno, name in SHUFFLES and _calling_line(caller))
        if place not in self._generators:
            is_own = (name in NOISE and not self._sorts) or package in _AUGMENTATION_PACKAGES
            process = getattr(get_worker_info(), "id", None)
            seed = _own_generators.digest(repr((self._key if is_own else self._key[0], place, process)))
            self._generators[place] = _new_generator(library, seed)
        return self._generators[place]


class _TorchGenerators:
    """Stands in for the global generator of each device. Not all of PyTorch's functions accept another."""

    def __init__(self, seed: int) -> None:
        self._seed, self._cpu = seed, torch.Generator().manual_seed(seed).get_state()
        self._gpus: dict[str, Any] = {}

    def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        cpu, gpus = torch.default_generator.get_state(), _random.capture_gpus()
        torch.default_generator.set_state(self._cpu)
        if self._gpus:
            _random.restore_gpus(self._gpus)
        elif gpus:
            _random.seed_gpus(self._seed)
        try:
            return function(*args, **kwargs)
        finally:
            self._cpu = torch.default_generator.get_state()
            torch.default_generator.set_state(cpu)
            if gpus:
                self._gpus = _random.capture_gpus()
                _random.restore_gpus(gpus)


def _calling_line(frame: FrameType) -> int | None:
    """Tells the uses of a helper apart, which may shuffle files before the split and tokens after it."""
    is_iterator = frame.f_code.co_flags & inspect.CO_GENERATOR or frame.f_code.co_name.startswith("__")
    return None if is_iterator or frame.f_back is None else frame.f_back.f_lineno


def _new_generator(library: str, seed: int) -> Any:
    if library == "torch":
        return _TorchGenerators(seed % (1 << 63))
    return random.Random(seed) if library == "python" else np.random.RandomState(np.random.MT19937(seed))


def _count_readers(change: int) -> None:
    """Keeps the patches only while a stream is read, because torch.compile must find the real functions."""
    global _readers
    with _lock:
        was_patched, _readers = _readers > 0, _readers + change
        for library, patch in _PATCHES:
            if not was_patched:
                patch.install(functools.partial(_draw, library, patch.name))
            elif not _readers:
                patch.undo()


def _draw(library: str, name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    draws = getattr(_thread, "draws", None)
    generator = draws and draws.generator_for(library, name, sys._getframe(2))
    if generator is None:
        return original(*args, **kwargs)
    if library != "torch":
        return getattr(generator, name, original)(*args, **kwargs)
    return generator.call(original, *args, **kwargs)
