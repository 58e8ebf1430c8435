"""Recognizes the threads on which `torch.distributed.checkpoint` saves while the script continues.

Their collective calls fall between those of training in a different order on each rank. Under torchrun, they
use gloo while training uses NCCL. PyTorch does not mark these calls, so only a thread's stack reveals them.
"""

import sys
import threading
import time
import traceback
from types import FrameType

_PACKAGE = "torch.distributed.checkpoint."
_POLL_SECONDS = 0.01


def is_saving_thread() -> bool:
    """Whether the current thread is saving a checkpoint in the background."""
    return threading.get_ident() != threading.main_thread().ident and _is_saving(sys._getframe())


def wait_for_saves() -> None:
    """Waits until no thread is saving a checkpoint."""
    while any(map(_is_saving, sys._current_frames().values())):  # noqa: SLF001, a documented function
        time.sleep(_POLL_SECONDS)


def _is_saving(innermost: FrameType) -> bool:
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(innermost))
    return any(module.startswith(_PACKAGE) for module in modules)
