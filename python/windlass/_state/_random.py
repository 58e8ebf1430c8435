"""Manages the global random number generators of Python, NumPy and PyTorch.

Outside a training, all workers draw the same numbers, so that they split their data in the same way. During
one, each worker draws its own, so that dropout and sampling differ. A *secret* generator draws numbers that
privacy depends on. They do not follow from the run's seed, and its state is never saved, sent or restored.
The generators of GPUs are seeded and made secret together with PyTorch's generator for the CPU.
"""

import contextlib
import os
import random
import secrets
import sys
from collections.abc import Collection, Iterator
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from . import _tree
from ._devices import initialized_gpus

# The launcher passes the run's seed in this variable, except to a site.
_SEED_VARIABLE = "WINDLASS_SEED"
# The first word of a Mersenne Twister that has not drawn, unless `np.random.seed` has given it a number.
_UNDRAWN = 1 << 31
# A generator that has drawn this many times 624 numbers is taken to have a seed of its own.
_KEYS_MAX = 2000
# A seed of `random` is found again after up to this many times 624 draws, which takes about 10 ms.
_EARLIER_KEYS_MAX = 100
_GENERATORS = frozenset(["python", "numpy", "torch"])

_secret: set[str] = set()
# The seeds that PyTorch has been given in place of one from the operating system.
_default_torch_seeds: set[int] = set()
# The seed that PyTorch would have now, if the script had imported it earlier.
_late_torch_seed: int | None = None
# The state of `random` when Windlass was imported, unless the script had seeded it.
_unseeded_python_key: tuple[int, ...] | None = None
# Turns seeds into states for NumPy. Creating a generator takes ten times as long as seeding one.
_numpy_seeder = np.random.RandomState(0)


def has_run_seed() -> bool:
    """Whether unseeded generators get the run's seed. Those of a site never do."""
    return _SEED_VARIABLE in os.environ


def seed_unseeded_builtins() -> None:
    """Gives NumPy and `random` the run's seed, unless the script has chosen one before importing Windlass."""
    global _unseeded_python_key
    if has_run_seed() and _is_numpy_unseeded():
        # This generator has a `seed_seq` until the script calls `np.random.seed`.
        np.random.set_bit_generator(np.random.MT19937())
        _seed(_common_seed(), ["numpy"])
    if _is_python_unseeded():
        if has_run_seed():
            _seed(_common_seed(), ["python"])
        _unseeded_python_key = random.getstate()[1][:-1]


def _is_numpy_unseeded() -> bool:
    """Libraries such as JAX draw numbers when they are imported, which must not look like a seed."""
    generator: Any = np.random.get_bit_generator()
    if not isinstance(generator, np.random.MT19937):
        return False
    key, sequence = generator.state["state"]["key"], cast(Any, generator.seed_seq)
    if sequence is None:
        return bool(key[0] == _UNDRAWN)
    # NumPy takes 128 bits from the operating system.
    is_random = isinstance(sequence.entropy, int) and sequence.entropy >= 1 << 64
    return is_random and _leads_to(np.random.MT19937(sequence).state["state"]["key"], key)


def _is_python_unseeded() -> bool:
    """Keras draws from `random` when it is imported, so this looks for a seed in the earlier states too."""
    words = np.array(random.getstate()[1][:-1], np.uint32)
    for _ in range(1 if words[0] == _UNDRAWN else _EARLIER_KEYS_MAX):
        if not _has_long_seed(words):
            return False
        words = _previous_key(words)
    return True


def _previous_key(key: NDArray[np.uint32]) -> NDArray[np.uint32]:
    """Undoes the twist with which a Mersenne Twister makes its next 624 numbers."""
    words = np.concatenate([np.zeros_like(key), key])
    # Word n + 624 comes from word n + 397, the top bit of word n, and the other bits of word n + 1.
    for start, end in (400, 624), (200, 400), (0, 200):
        mixed = words[start + 623 : end + 624] ^ words[start + 396 : end + 397]
        joined = (mixed ^ (mixed >> 31) * np.uint32(0x9908B0DF)) << 1 | mixed >> 31
        words[start:end] = joined[1:] & 0x80000000 | joined[:-1] & 0x7FFFFFFF
    return words[:624]


def _has_long_seed(words: NDArray[np.uint32]) -> bool:
    """Whether a new state of `random` comes from the operating system's 624 words, rather than from a number.

    This undoes the two loops of the Mersenne Twister's `init_by_array`, which repeats a short seed.
    """

    def mix(previous: NDArray[np.uint32], factor: int) -> Any:
        return (previous ^ (previous >> 30)) * np.uint32(factor)

    _numpy_seeder.seed(19650218)
    initial: Any = _numpy_seeder.get_state()
    halfway = (words[3:] + np.arange(3, len(words), dtype=np.uint32)) ^ mix(words[2:-1], 1566083941)
    repeated_seed = halfway[1:] - (initial[1][4:] ^ mix(halfway[:-1], 1664525))
    return len(set(repeated_seed.tolist())) > len(words) // 2


def seed_unseeded_torch() -> None:
    """Gives PyTorch the run's seed, unless the script has already chosen one."""
    if has_run_seed() and _torch_seed() >= 1 << 32:
        _seed(_common_seed() if _late_torch_seed is None else _late_torch_seed, {"torch"} - _secret)


def seed_tensorflow(tf: Any) -> None:
    """Gives TensorFlow the run's seed when it is imported, so that all workers shuffle a dataset alike."""
    if has_run_seed() and hasattr(tf, "random"):
        tf.random.set_seed(_common_seed() % (1 << 30))


def is_in_loader_process() -> bool:
    """Whether a DataLoader has started this process, and has seeded its generators."""
    data = sys.modules.get("torch.utils.data")
    return data is not None and data.get_worker_info() is not None


def _common_seed() -> int:
    return derive(int(os.environ[_SEED_VARIABLE]))


def _torch_seed() -> int:
    """Returns PyTorch's seed. One from the operating system has 64 bits."""
    return int(sys.modules["torch"].initial_seed())


def is_torch_seeded() -> bool:
    """Whether the script has chosen PyTorch's seed."""
    return "torch" in sys.modules and _torch_seed() < 1 << 32 and _torch_seed() not in _default_torch_seeds


def unseeded() -> set[str]:
    """Returns the generators that the script has not seeded. Call this before its first training."""
    names = set() if is_torch_seeded() else {"torch"}
    if np.random.get_bit_generator().seed_seq is not None:
        names.add("numpy")
    if _unseeded_python_key is not None and _leads_to(_unseeded_python_key, random.getstate()[1][:-1]):
        names.add("python")
    return names


def _leads_to(first: Any, current: Any) -> bool:
    """Whether a Mersenne Twister gets from one key to another by drawing numbers."""
    generator = np.random.MT19937()
    generator.state = {"bit_generator": "MT19937", "state": {"key": np.array(first, np.uint32), "pos": 624}}
    for _ in range(_KEYS_MAX):
        if generator.state["state"]["key"][-1] == current[-1]:
            return True
        generator.random_raw(624, output=False)
    return False


def derive(*numbers: int) -> int:
    """Returns a seed of 32 bits that depends on all of these numbers."""
    return int(np.random.SeedSequence(numbers).generate_state(1)[0])


def _seed(seed: int | None, names: Collection[str], has_gpus: bool = True) -> None:
    """Seeds these generators, with entropy from the operating system if `seed` is None."""
    global _late_torch_seed
    if "python" in names:
        random.seed(seed)
    if "numpy" in names:
        _numpy_seeder.seed(seed)
        np.random.set_state(_numpy_seeder.get_state())
    if "torch" not in names:
        return
    if (torch := sys.modules.get("torch")) is None:
        _late_torch_seed = secrets.randbits(63) if seed is None else seed
    elif seed is None:
        torch.seed()
    else:
        if not is_torch_seeded():
            _default_torch_seeds.add(seed)
        (torch if has_gpus else torch.default_generator).manual_seed(seed)


def reseed(*numbers: int, has_gpus: bool = True) -> None:
    """Seeds all generators from these numbers, except the secret ones.

    PyTorch takes about a millisecond to record the seed for GPUs that may start later. Pass
    `has_gpus=False` to skip that.
    """
    _seed(derive(*numbers), _GENERATORS - _secret, has_gpus)


def draw_seeds() -> tuple[int, int, int]:
    """Returns a number from each generator, so that whatever is seeded with them follows all three."""
    torch = sys.modules.get("torch")
    from_torch = 0 if torch is None else int(torch.randint(1 << 31, (), device="cpu"))
    return random.getrandbits(32), int(np.random.randint(1 << 31)), from_torch


def diverge(rank: int) -> None:
    """Gives this worker its own random numbers. Rank 0 keeps those that a single process would draw."""
    if rank:
        reseed(rank, *draw_seeds())


def diverge_unseeded(rank: int) -> None:
    """Gives this rank its own seed for each generator that the script has not seeded, as torchrun would."""
    if rank and has_run_seed():
        _seed(derive(_common_seed(), rank), unseeded() - _secret)


def make_unseeded_secret() -> None:
    """Makes every generator secret that the script has not seeded."""
    names = unseeded()
    # `random` looks seeded after many draws, but a script that seeds it usually seeds another one too.
    names = set(_GENERATORS) if names >= {"numpy", "torch"} else names
    make_secret(names, keeps_seed=not has_run_seed())


def make_secret(names: Collection[str], keeps_seed: bool = False) -> None:
    """Makes these generators secret, and seeds them from the operating system unless `keeps_seed`."""
    _secret.update(names)
    _seed(None, () if keeps_seed else names)


def is_secret(name: str) -> bool:
    """Whether the generator "python", "numpy" or "torch" is secret."""
    return name in _secret


def has_secrets() -> bool:
    """Whether any generator is secret."""
    return bool(_secret)


def end_secrecy() -> None:
    """Lets all generators be seeded and saved again."""
    _secret.clear()


def capture() -> dict[str, Any]:
    """Returns the state of the generators that are not secret."""
    return _without_secrets(capture_all())


def restore(state: dict[str, Any]) -> None:
    """Puts the generators that are not secret back into a captured state."""
    restore_all(_without_secrets(state))


def _without_secrets(state: dict[str, Any]) -> dict[str, Any]:
    return {
        name: own for name, own in state.items() if (name if name in _GENERATORS else "torch") not in _secret
    }


def without_gpus(state: dict[str, Any]) -> dict[str, Any]:
    """Returns the part of a captured state that workers have whatever their hardware."""
    return {name: own for name, own in state.items() if name in _GENERATORS}


def capture_all() -> dict[str, Any]:
    """Returns the state of all generators, which must not leave this process."""
    return capture_host() | capture_gpus()


def capture_host() -> dict[str, Any]:
    """Like `capture_all`, but without the GPUs, which a forked process cannot use."""
    version, words, gaussian = random.getstate()
    state = {"python": (version, np.array(words, np.uint32), gaussian), "numpy": np.random.get_state()}
    if (torch := sys.modules.get("torch")) is not None:
        state["torch"] = torch.get_rng_state()
    return state


def changed(before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    """Returns the generators that differ between two captured states."""
    return {name for name in before.keys() & after if _tree.dumps(before[name]) != _tree.dumps(after[name])}


def restore_all(state: dict[str, Any]) -> None:
    """Like `restore`, but includes the secret generators."""
    if "python" in state:
        version, words, gaussian = state["python"]
        random.setstate((version, tuple(words.tolist()), gaussian))
    if "numpy" in state:
        np.random.set_state(cast(Any, state["numpy"]))
    if "torch" in state:
        sys.modules["torch"].set_rng_state(state["torch"])
    if state.keys() - _GENERATORS:
        restore_gpus(state)


def _gpus() -> Iterator[tuple[str, Any, Any]]:
    """Yields the name of each GPU's generator, such as "cuda" or "cuda+1", with its module and its device."""
    for kind, gpus in initialized_gpus().items():
        for position, gpu in enumerate(gpus):
            yield (
                f"{kind}+{position}" if position else kind,
                sys.modules["torch"].get_device_module(kind),
                gpu,
            )


def capture_gpus() -> dict[str, Any]:
    """Returns the GPUs' part of `capture_all`. It is kept on the host, so reading it creates no context."""
    return {name: module.get_rng_state(gpu) for name, module, gpu in _gpus()}


def restore_gpus(state: dict[str, Any]) -> None:
    """Restores the generators of those GPUs that both the state and this process have."""
    for name, module, gpu in _gpus():
        if name in state:
            module.set_rng_state(state[name], gpu)


def seed_gpus(seed: int) -> None:
    """Seeds the generators of `capture_gpus`. `torch.manual_seed` also seeds GPUs that start up later."""
    for _, module, gpu in _gpus():
        module.set_rng_state(sys.modules["torch"].Generator(gpu).manual_seed(seed).get_state(), gpu)


@contextlib.contextmanager
def preserved() -> Iterator[None]:
    """Undoes all random draws and seeds within the block."""
    state = capture_all()
    try:
        yield
    finally:
        restore_all(state)


@contextlib.contextmanager
def unpredictable() -> Iterator[None]:
    """Within the block, all generators are seeded by the operating system."""
    with preserved():
        _seed(None, _GENERATORS)
        yield


@contextlib.contextmanager
def seeded(*numbers: int) -> Iterator[None]:
    """Within the block, all generators draw numbers that depend only on these."""
    with preserved():
        _seed(seed := derive(*numbers), ["python", "numpy"])
        if sys.modules.get("torch") is not None:
            _seed(seed, ["torch"], has_gpus=False)
            seed_gpus(seed)
        yield
