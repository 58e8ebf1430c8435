"""Divides an iterable of batches among the workers, when its batches have no indices."""

import itertools
from collections.abc import Iterable, Iterator
from typing import Any

from ..._runtime._launcher import rank, seed, world_size
from ..._state import _random, _tree
from ..._strategies import Average, Strategy


def every_nth(batches: Iterable[Any], strategy: Strategy | None, epoch: int) -> Iterator[Any]:
    """Yields this worker's batches. Every worker reads all of them, with the same random numbers."""
    if isinstance(batches, (list, tuple)) or world_size() == 1:
        return itertools.islice(batches, rank(), None, world_size())
    if isinstance(strategy, Average):
        state = strategy.broadcast(_random.capture, "starting an epoch")
    else:
        with _random.preserved():
            _random.reseed(seed(), epoch)
            state = _random.capture()
    return _read_with(batches, state)


def _read_with(batches: Iterable[Any], state: dict[str, Any]) -> Iterator[Any]:
    """Keeps the draws of the iterable apart from those of the model, which differ between workers."""
    initial, iterator = _tree.dumps(state), None
    try:
        while True:
            with _random.preserved():
                _random.restore(state)
                iterator = iter(batches) if iterator is None else iterator
                group = list(itertools.islice(iterator, world_size()))
                state = _random.capture()
            yield from group[rank() : rank() + 1]
            if len(group) < world_size():
                return
    finally:
        # If the model has drawn nothing, the next epoch would otherwise repeat this order.
        if _tree.dumps(_random.capture()) == initial:
            _random.restore(state)
