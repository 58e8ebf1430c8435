"""Makes a stream draw the same random numbers on every worker, so that its shuffles agree.

This covers the global generators, and those that the script has created without a seed. The model's draws
are kept apart, and still differ between workers.
"""

import contextlib
import random
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import get_worker_info

from ..._runtime._launcher import rank, seed
from ..._state import _own_generators, _random, _tree
from ..._strategies import Average, Strategy
from .. import _patches
from ._split_draws import SplitDraws
from ._stream_code import StreamCode

# While a thread reads a stream, its `entropy` replaces the operating system's. Forked loaders inherit that.
_thread = threading.local()
# Unlike NumPy's generators, these do not reveal where their seed came from.
_unseeded_python: weakref.WeakSet[random.Random] = weakref.WeakSet()
# The epochs that are being read, by the hash of their first state.
_open: weakref.WeakValueDictionary[int, "StreamRandom"] = weakref.WeakValueDictionary()


def install() -> None:
    """Intercepts the creation of generators without a seed."""
    _patches.Patch(random.Random, "seed").install(_seed_python)
    _patches.Patch(np.random.bit_generator, "randbits").install(_numpy_entropy)


def _seed_python(original: Callable[..., None], generator: Any, a: Any = None, version: int = 2) -> None:
    if type(generator) is random.Random:
        _unseeded_python.discard(generator)
        if a is None and not _is_naming_temporary_files():
            _unseeded_python.add(generator)
            a = _common_entropy(128)
    original(generator, a, version)


def _is_naming_temporary_files() -> bool:
    frame: Any = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") != "tempfile":
        frame = frame.f_back
    return frame is not None


def _numpy_entropy(original: Callable[[int], int], bits: int) -> int:
    return _common_entropy(bits) or original(bits)


def _common_entropy(bits: int) -> int | None:
    if (entropy := getattr(_thread, "entropy", None)) is None:
        return None
    process = getattr(get_worker_info(), "id", None)
    return _own_generators.digest((entropy.getrandbits(bits), process)) % (1 << bits)


class StreamRandom:
    """The random numbers of one epoch of a stream. With `Average`, creating this is a collective."""

    def __init__(self, stream: Any, number: int, strategy: Strategy | None, epoch: int) -> None:
        # The stream continues rank 0's sequence if it can, to shuffle as a single process would.
        self._is_source = isinstance(strategy, Average) and rank() == 0
        if isinstance(strategy, Average):
            self._globals = strategy.broadcast(_random.capture, "starting an epoch")
        else:
            with _random.seeded(seed(), epoch):
                self._globals = _random.capture_all()
        self._key = _own_generators.digest(_tree.dumps(_random.without_gpus(self._globals)))
        # Streams that are zipped must not draw the same numbers.
        if _open.setdefault(self._key, self) is not self:
            with _random.seeded(self._key, number):
                self._globals = _random.capture()
        self._first_globals = self._globals
        self._entropy = random.Random(_random.derive(seed(), number, epoch))
        # Noise that protects privacy must not follow from the run's seed.
        self._is_private = _random.has_secrets()
        self._own: list[Any] = []
        self._states: list[Any] = []
        self._split_key = (self._key, number, epoch)
        self._split_draws: SplitDraws | None = None
        reachable = [] if self._is_private else _own_generators.reachable(stream, through_containers=True)
        for own in reachable:
            if (state := self._first_state(own, epoch, isinstance(strategy, Average))) is not None:
                self._own.append(own)
                self._states.append(state)
        with self.in_use():
            self._first_own = self._own_digest()
            self._first_states = [(own, _own_generators.state_of(own)) for own in [self._entropy, *reachable]]

    def _first_state(self, generator: Any, epoch: int, averages: bool) -> Any:
        """Returns the state in which a generator begins the epoch, or None to leave it alone."""
        if _is_unseeded(generator):
            return _own_generators.seeded_state(generator, self._entropy.getrandbits(128))
        if averages:
            return None
        # A worker that restarts alone must get the order of the others without reading the earlier epochs.
        state = _own_generators.state_of(generator)
        epoch_seed = _own_generators.digest((_tree.dumps(state), epoch))
        return _own_generators.seeded_state(generator, epoch_seed) if epoch else state

    def _own_digest(self) -> list[int]:
        return [_own_generators.digest(_own_generators.state_of(own)) for own in [self._entropy, *self._own]]

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Within the block, the generators draw this stream's numbers."""
        outer = getattr(_thread, "entropy", None)
        with _random.preserved(), _own_generators.in_states(self._own, self._states):
            _random.restore_all(self._globals)
            _thread.entropy = None if self._is_private else self._entropy
            try:
                with self._split_draws.in_use() if self._split_draws else contextlib.nullcontext():
                    yield
            finally:
                _thread.entropy = outer
            self._globals = _random.capture_all()

    def rewind(self) -> None:
        """Undoes the stream's draws, so that it can begin again."""
        with self.in_use():
            for generator, state in self._first_states:
                _own_generators.set_state(generator, state)
        self._globals = self._first_globals

    def separate(self, code: StreamCode) -> None:
        """Gives this worker its own noise from here on, because the script has split the stream."""
        if self._is_private:
            return
        self._split_draws = SplitDraws(self._split_key, code.sorts)
        # The methods of other generators cannot be intercepted, so each is either common or not.
        if code.is_only_noise:
            self._entropy.seed(_random.derive(*self._split_key, rank()))
            for index, generator in enumerate(self._own):
                if _is_unseeded(generator):
                    self._states[index] = _own_generators.seeded_state(
                        generator, self._entropy.getrandbits(128)
                    )

    def has_drawn(self) -> bool:
        """Whether the stream has drawn more than the seed that every DataLoader draws for its processes."""
        with self.in_use():
            if self._own_digest() != self._first_own:
                return True
        with _random.preserved():
            _random.restore_all(self._first_globals)
            torch.empty((), dtype=torch.int64).random_()
            after_seed = _random.capture_all()
        return bool(_changed(self._first_globals, self._globals) & _changed(after_seed, self._globals))

    def finish(self) -> None:
        """Moves rank 0's generators past the stream's draws, which the next epoch would otherwise repeat."""
        if _open.get(self._key) is self:
            del _open[self._key]
        if not self._is_source:
            return
        by_stream = _changed(self._first_globals, self._globals)
        by_model = _changed(self._first_globals, _random.capture_all())
        _random.restore({name: self._globals[name] for name in by_stream - by_model})
        if self.has_drawn():
            # Both have drawn from the same sequence, so continuing either would repeat the other's numbers.
            with _random.seeded(self._key):
                fresh = _random.capture_all()
            _random.restore({name: fresh[name] for name in by_stream & by_model})


def _is_unseeded(generator: Any) -> bool:
    return generator in _unseeded_python or _own_generators.is_unseeded_numpy(generator)


def _changed(before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    return {name for name in before.keys() & after if _tree.dumps(before[name]) != _tree.dumps(after[name])}
