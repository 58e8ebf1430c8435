"""Divides an iterable of batches among the workers, when its batches have no indices."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

from ..._runtime._launcher import rank, seed, world_size
from ..._state import _random, _tree
from ..._strategies import Average, Strategy


def every_nth(read: Callable[[], Iterator[Any]], strategy: Strategy | None, epoch: int) -> Iterator[Any]:
    """Yields this worker's batches. Every worker reads all of them, with the same random numbers."""
    if isinstance(strategy, Average):
        state = strategy.broadcast(_random.capture, "starting an epoch")
    else:
        with _random.preserved():
            _random.reseed(seed(), epoch)
            state = _random.capture()
    return _read_with(read, state)


def _read_with(read: Callable[[], Iterator[Any]], state: dict[str, Any]) -> Iterator[Any]:
    """Keeps the draws of the iterable apart from those of the model, which differ between workers."""
    initial, iterator = _tree.dumps(state), None
    try:
        while True:
            with _random.preserved():
                _random.restore(state)
                iterator = read() if iterator is None else iterator
                group = list(itertools.islice(iterator, world_size()))
                state = _random.capture()
            yield from group[rank() : rank() + 1]
            if len(group) < world_size():
                return
    finally:
        # If the model has drawn nothing, the next epoch would otherwise repeat this order.
        if _tree.dumps(_random.capture()) == initial:
            _random.restore(state)
