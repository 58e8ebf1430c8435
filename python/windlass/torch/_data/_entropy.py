"""Gives the generators that a stream creates without a seed the same one on every worker."""

import random
import threading

from torch.utils.data import get_worker_info

from ..._runtime import _unseeded
from ..._state import _own_generators

_thread = threading.local()


def install() -> None:
    """Intercepts the creation of generators without a seed."""
    _unseeded.stream_bits = common_bits
    _unseeded.intercept()


def current() -> random.Random | None:
    """Returns the source of seeds, if this thread is reading a stream."""
    return getattr(_thread, "entropy", None)


def activate(entropy: random.Random | None) -> random.Random | None:
    """Replaces the operating system's entropy in this thread, or stops doing so. Returns the old source."""
    previous, _thread.entropy = current(), entropy
    return previous


def common_bits(bits: int) -> int | None:
    """Returns a seed that differs only between the processes of a loader, or None outside a stream."""
    if (entropy := current()) is None:
        return None
    process = getattr(get_worker_info(), "id", None)
    return _own_generators.digest((entropy.getrandbits(bits), process)) % (1 << bits)
