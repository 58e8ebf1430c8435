"""Finds the tensor in which a script for one process expects the loss of its whole batch."""

from collections.abc import Callable
from typing import Any

import torch

from ..._state._devices import is_dtensor

# The attribute of a scaled loss that holds the script's own.
_UNSCALED = "_windlass_unscaled"


def remember_unscaled(scale: Callable[..., Any], scaler: Any, outputs: Any) -> Any:
    """Stands in for `GradScaler.scale`."""
    scaled = scale(scaler, outputs)
    if isinstance(scaled, torch.Tensor) and scaled is not outputs:
        setattr(scaled, _UNSCALED, outputs)
    return scaled


def shown_loss(roots: Any) -> torch.Tensor | None:
    """Returns the script's loss for a backward pass, if that is one computed number."""
    loss = getattr(roots, _UNSCALED, roots)
    is_number = isinstance(loss, torch.Tensor) and not is_dtensor(loss) and loss.numel() == 1
    return loss if is_number and loss.is_floating_point() and not loss.is_leaf else None
