"""Adapts the libraries that run a script's training loop for it."""

import traceback

from . import _lightning, _shared_gpus, _transformers
from ._base import TrainerAdapter
from ._lightning import LightningAdapter
from ._transformers import TransformersAdapter

__all__ = ["TrainerAdapter", "calling_trainer", "install", "is_called_by_accelerate"]


def install() -> None:
    """Starts to observe each library when the script imports it."""
    _lightning.install()
    _transformers.install()
    _shared_gpus.install()


def calling_trainer() -> TrainerAdapter | None:
    """Returns an adapter for the trainer that is running, if any is."""
    for frame, _ in traceback.walk_stack(None):
        for kind in LightningAdapter, TransformersAdapter:
            if frame.f_globals.get("__name__") in kind.modules and "self" in frame.f_locals:
                return kind(frame.f_locals["self"], frame.f_globals["__name__"])
    return None


def is_called_by_accelerate() -> bool:
    """Whether a loader that Accelerate has prepared is asking for batches. It always reads one ahead."""
    callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
    return "accelerate.data_loader" in callers
