"""Converts gradients to the flat float32 arrays that the servers receive."""

import torch
from torch import Tensor


def gradient_of(parameter: Tensor) -> Tensor:
    """Returns a parameter's gradient, or zeros on the host if it has none."""
    return torch.zeros_like(parameter, device="cpu") if parameter.grad is None else parameter.grad.detach()


def flatten(gradient: Tensor) -> Tensor:
    """Returns a tensor on the host as flat float32, copying it only if necessary."""
    gradient = gradient.to_dense()
    if gradient.is_complex():
        gradient = torch.view_as_real(gradient.resolve_conj())
    return gradient.float().reshape(-1).contiguous()
