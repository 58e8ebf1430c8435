"""Keeps the noise of Opacus independent of the run's seed, whichever way the script takes part in its run."""

import functools
import gc
import sys
from types import ModuleType
from typing import Any

from .._errors import warn
from .._state import _random
from ._imports import after_import

_MODULE = "opacus.optimizers.optimizer"

# Whether a `DPOptimizer` has been created that draws from PyTorch's global generator.
_uses_global_generator = False


def install() -> None:
    """Makes PyTorch's numbers secret before any `DPOptimizer` or its loader draws from them."""
    if (module := sys.modules.get(_MODULE)) is not None:
        for value in gc.get_objects():
            if issubclass(type(value), module.DPOptimizer):
                _on_creation(value)
    after_import(_MODULE, _observe)


def _observe(module: ModuleType) -> None:
    initialize = module.DPOptimizer.__init__

    @functools.wraps(initialize)
    def initialize_and_report(optimizer: Any, /, *args: Any, **kwargs: Any) -> None:
        initialize(optimizer, *args, **kwargs)
        _on_creation(optimizer)

    module.DPOptimizer.__init__ = initialize_and_report


def _on_creation(optimizer: Any) -> None:
    global _uses_global_generator
    _uses_global_generator |= getattr(optimizer, "generator", None) is None
    if not _random.is_torch_seeded():
        _random.make_secret(["torch"])


def check_seed() -> None:
    """Warns if the script's own seed determines the noise."""
    if _uses_global_generator and _random.is_torch_seeded():
        warn_about_seed()


def warn_about_seed() -> None:
    """Warns that the noise is predictable."""
    warn(
        "opacus-seed",
        "Opacus draws its noise or its batches with a fixed seed, so anyone who knows the seed can undo them",
        hint="remove torch.manual_seed() and any seeded generator, or pass secure_mode=True to PrivacyEngine",
    )
