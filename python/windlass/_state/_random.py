"""Manages the global random number generators of Python, NumPy and PyTorch.

Outside a training, all workers draw the same numbers, so that they split their data in the same way. During
one, each worker draws its own, so that dropout and sampling differ.
"""

import contextlib
import os
import random
import sys
from collections.abc import Iterator
from typing import Any, cast

import numpy as np

# The launcher passes the run's seed in this variable.
_SEED_VARIABLE = "WINDLASS_SEED"
# The first word of NumPy's global generator if its seed came from the operating system.
_NUMPY_UNSEEDED = 1 << 31
# A generator that has drawn this many times 624 numbers is taken to have a seed of its own.
_KEYS_MAX = 2000


def seed_unseeded_builtins() -> None:
    """Gives NumPy and `random` the run's seed, unless the script has chosen one before importing Windlass."""
    numpy_state: Any = np.random.get_state()
    if _SEED_VARIABLE in os.environ and numpy_state[1][0] == _NUMPY_UNSEEDED:
        seed = _derive(int(os.environ[_SEED_VARIABLE]))
        np.random.seed(seed)
        # The state of `random` does not reveal whether it was seeded, so it follows the other two.
        if not _is_torch_seeded():
            random.seed(seed)


def seed_unseeded_torch() -> None:
    """Gives PyTorch the run's seed, unless the script has already chosen one."""
    if _SEED_VARIABLE in os.environ and "torch" in sys.modules and not _is_torch_seeded():
        sys.modules["torch"].manual_seed(_derive(int(os.environ[_SEED_VARIABLE])))


def _is_torch_seeded() -> bool:
    # By default, PyTorch draws a seed of 64 bits.
    return "torch" in sys.modules and sys.modules["torch"].initial_seed() < 1 << 32


def _derive(*numbers: int) -> int:
    return int(np.random.SeedSequence(numbers).generate_state(1)[0])


def reseed(*numbers: int) -> None:
    """Seeds all generators from these numbers."""
    seed = _derive(*numbers)
    random.seed(seed)
    np.random.seed(seed)
    if "torch" in sys.modules:
        sys.modules["torch"].manual_seed(seed)


def diverge(rank: int) -> None:
    """Gives this worker its own random numbers. Rank 0 keeps those that a single process would draw."""
    if rank:
        from_torch = (
            int(sys.modules["torch"].randint(1 << 31, (), device="cpu")) if "torch" in sys.modules else 0
        )
        reseed(rank, random.getrandbits(32), int(np.random.randint(1 << 31)), from_torch)


def diverge_unseeded(rank: int) -> None:
    """Gives this rank its own seed for each generator that the script has not seeded, as torchrun would."""
    if not rank or _SEED_VARIABLE not in os.environ:
        return
    shared = _derive(int(os.environ[_SEED_VARIABLE]))
    own, numpy_state = _derive(shared, rank), cast(Any, np.random.get_state())
    if sys.modules["torch"].initial_seed() == shared:
        sys.modules["torch"].manual_seed(own)
    if _leads_to(cast(Any, np.random.RandomState(shared).get_state())[1], numpy_state[1]):
        np.random.seed(own)
    if _leads_to(random.Random(shared).getstate()[1][:-1], random.getstate()[1][:-1]):
        random.seed(own)


def _leads_to(first: Any, current: Any) -> bool:
    """Whether a Mersenne Twister gets from one key to another by drawing numbers."""
    generator = np.random.MT19937()
    generator.state = {"bit_generator": "MT19937", "state": {"key": np.array(first, np.uint32), "pos": 624}}
    for _ in range(_KEYS_MAX):
        if generator.state["state"]["key"][-1] == current[-1]:
            return True
        generator.random_raw(624, output=False)
    return False


def capture() -> dict[str, Any]:
    """Returns the state of all generators."""
    version, words, gaussian = random.getstate()
    state = {"python": (version, np.array(words, np.uint32), gaussian), "numpy": np.random.get_state()}
    if (torch := sys.modules.get("torch")) is not None:
        state["torch"] = torch.get_rng_state()
        if torch.cuda.is_initialized():
            state["cuda"] = torch.cuda.get_rng_state()
    return state


def restore(state: dict[str, Any]) -> None:
    """Puts all generators back into a captured state."""
    version, words, gaussian = state["python"]
    random.setstate((version, tuple(words.tolist()), gaussian))
    np.random.set_state(state["numpy"])
    if "torch" in state:
        sys.modules["torch"].set_rng_state(state["torch"])
    if "cuda" in state:
        sys.modules["torch"].cuda.set_rng_state(state["cuda"])


@contextlib.contextmanager
def preserved() -> Iterator[None]:
    """Undoes all random draws and seeds within the block."""
    state = capture()
    try:
        yield
    finally:
        restore(state)
