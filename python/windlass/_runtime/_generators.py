"""Notices when simulated clients draw from a generator that the script has created outside their function.

Each worker has its own copy of such a generator, so clients on different workers get the same numbers. It is
not reseeded, because a script may depend on its exact sequence, for example to derive masks that cancel.
"""

import contextlib
import gc
import hashlib
import pickle
import random
import sys
from collections.abc import Iterator
from typing import Any

import numpy as np

from . import _agreement


def find_generators() -> list[Any]:
    """Returns every generator of Python, NumPy and PyTorch in this process, except the global ones."""
    kinds = {random.Random, np.random.Generator, np.random.RandomState}
    owners: list[Any] = [random.random, np.random.rand]
    global_ids = {id(method.__self__) for method in owners}
    if (torch := sys.modules.get("torch")) is not None:
        kinds.add(torch.Generator)
        global_ids.update(map(id, [torch.default_generator, *torch.cuda.default_generators]))
    # The garbage collector does not track PyTorch's generators, only the objects that refer to them.
    found = {id(value): value for value in gc.get_referents(*gc.get_objects()) if type(value) in kinds}
    return [generator for key, generator in found.items() if key not in global_ids]


@contextlib.contextmanager
def recording_draws(generators: list[Any]) -> Iterator[None]:
    """Records the first state of each generator that the block draws from, to compare between workers."""
    before = [(_state(generator), _torch_seed(generator)) for generator in generators]
    yield
    for generator, (state, seed) in zip(generators, before, strict=True):
        if _state(generator) != state and _torch_seed(generator) == seed:
            _agreement.record("draws", state, type(generator).__module__.partition(".")[0])


def _state(generator: Any) -> str:
    state: object
    if isinstance(generator, random.Random):
        state = generator.getstate()
    elif isinstance(generator, np.random.Generator):
        state = generator.bit_generator.state
    elif isinstance(generator, np.random.RandomState):
        state = generator.get_state(legacy=False)
    else:
        state = generator.get_state().numpy()
    return hashlib.sha256(pickle.dumps(state)).hexdigest()


def _torch_seed(generator: Any) -> int | None:
    """Only PyTorch's generators reveal that they have been seeded again."""
    return generator.initial_seed() if hasattr(generator, "initial_seed") else None
