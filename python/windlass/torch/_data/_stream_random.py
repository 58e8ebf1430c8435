"""Makes a stream draw the same random numbers on every worker, so that its shuffles agree.

This covers the global generators, and those that the script has created without a seed. The model's draws
are kept apart, and still differ between workers.
"""

import contextlib
import random
import weakref
from collections.abc import Iterator
from typing import Any

import torch

from ..._runtime import _unseeded
from ..._runtime._launcher import rank, seed
from ..._state import _own_generators, _random, _tree
from ..._strategies import Average, Strategy
from . import _entropy, _split_draws
from ._alternate import AlternateState
from ._split_draws import SplitDraws

# The epochs that are being read, by the hash of their first state.
_open: weakref.WeakValueDictionary[int, "StreamRandom"] = weakref.WeakValueDictionary()


class StreamRandom:
    """The random numbers of one epoch of a stream. With `Average`, creating this is a collective."""

    def __init__(
        self, stream: Any, number: int, strategy: Strategy | None, epoch: int, is_split: bool = False
    ) -> None:
        # The stream continues rank 0's sequence if it can, to shuffle as a single process would.
        self._is_source = isinstance(strategy, Average) and rank() == 0
        if isinstance(strategy, Average):
            first = strategy.broadcast(_random.capture, "starting an epoch")
        else:
            with _random.seeded(seed(), epoch):
                first = _random.capture_all()
        self._key = _own_generators.digest(_tree.dumps(_random.without_gpus(first)))
        # Streams that are zipped must not draw the same numbers.
        if _open.setdefault(self._key, self) is not self:
            with _random.seeded(self._key, number):
                first = _random.capture()
        # A site shares its stream with no other worker, and its generators are never seeded.
        self._swap = AlternateState(first).swap if _random.has_run_seed() else lambda: None
        self._first_globals = first if _random.has_run_seed() else _random.capture_all()
        self._entropy = random.Random(_random.derive(seed(), number, epoch))
        # Noise that protects privacy must not follow from the run's seed.
        self._is_private = _random.has_secrets() or not _random.has_run_seed()
        self._own: list[Any] = []
        self._states: list[Any] = []
        self._draws = (
            SplitDraws(_random.derive(self._key, number, epoch))
            if is_split and not self._is_private
            else None
        )
        reachable = [] if self._is_private else _own_generators.reachable(stream, through_containers=True)
        for own in reachable:
            if (state := self._first_state(own, epoch, isinstance(strategy, Average))) is not None:
                self._own.append(own)
                self._states.append(state)
        with self.in_use():
            self._first_own = self._own_digest()

    def _first_state(self, generator: Any, epoch: int, averages: bool) -> Any:
        """Returns the state in which a generator begins the epoch, or None to leave it alone."""
        if _unseeded.is_unseeded(generator):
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
        outer_draws = _split_draws.activate(None)
        outer_entropy = _entropy.activate(None if self._is_private else self._entropy)
        self._swap()
        try:
            with _own_generators.in_states(self._own, self._states):
                _split_draws.activate(self._draws)
                yield
        finally:
            _split_draws.activate(None)
            self._swap()
            _entropy.activate(outer_entropy)
            _split_draws.activate(outer_draws)

    def _capture(self) -> dict[str, Any]:
        self._swap()
        state = _random.capture_all()
        self._swap()
        return state

    def has_drawn(self) -> bool:
        """Whether the stream has drawn more than the seed that every DataLoader draws for its processes."""
        with self.in_use():
            if self._own_digest() != self._first_own or self._draws is not None and self._draws.has_drawn:
                return True
        with _random.preserved():
            _random.restore_all(self._first_globals)
            torch.empty((), dtype=torch.int64).random_()
            after_seed = _random.capture_all()
        last = self._capture()
        return bool(_random.changed(self._first_globals, last) & _random.changed(after_seed, last))

    def finish(self) -> None:
        """Moves rank 0's generators past the stream's draws, which the next epoch would otherwise repeat."""
        if _open.get(self._key) is self:
            del _open[self._key]
        if not self._is_source:
            return
        self._is_source, last = False, self._capture()
        by_stream = _random.changed(self._first_globals, last)
        by_model = _random.changed(self._first_globals, _random.capture_all())
        _random.restore({name: last[name] for name in by_stream - by_model})
        if self.has_drawn():
            # Both have drawn from the same sequence, so continuing either would repeat the other's numbers.
            with _random.seeded(self._key):
                fresh = _random.capture_all()
            _random.restore({name: fresh[name] for name in by_stream & by_model})
