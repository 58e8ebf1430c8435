"""Finds out whether a rank trains a model that nothing from the other ranks has reached.

Parameters alone do not show that: they also differ under FSDP, in pipelines and between periodic averagings.
A rank is therefore isolated only if none of its calls could have carried gradients, activations or weights.
"""

from collections.abc import Sequence

import torch

from ..._errors import diagnostic
from ..._runtime import _agreement
from ..._state import _tree
from .._compat import NO_BACKWARD_PASS, backward_pass_id, is_in_autograd_function
from .._model._measures import checksum
from .._transfer import download
from ._ddp import is_sharded

# A vector of up to this many floats is taken for metrics, such as a loss and a count.
_METRICS_MAX = 8
_SAMPLED_PARAMETERS = 8


class IsolationCheck:
    """A rank's calls and steps, until one of the calls may have been part of its training."""

    def __init__(self) -> None:
        self.has_exchanged = False
        # Calls during the setup do not count, because they can only make the initial weights equal.
        self.is_training = False
        self._steps = self._largest_sent = self._largest_parameter = 0
        # Hashes of the shapes and of the parameters, after 1, 2, 4, ... steps. Weights that the script loads
        # at its end would hide a difference.
        self._samples: list[tuple[str, str]] = []

    def on_collective(self, tensors: Sequence[torch.Tensor]) -> None:
        """Called with the inputs and outputs of a collective call that includes another rank."""
        if self.has_exchanged:
            return
        if backward_pass_id() != NO_BACKWARD_PASS or is_in_autograd_function():
            self.has_exchanged = True
        elif self.is_training:
            self._largest_sent = max([self._largest_sent, *(tensor.numel() for tensor in tensors)])
            self.has_exchanged |= not all(map(_may_be_metrics, tensors))

    @diagnostic()
    def on_step(self, parameters: Sequence[torch.Tensor]) -> None:
        """Called after an optimizer has updated these parameters."""
        self.is_training, self._steps = True, self._steps + 1
        if self.has_exchanged or self._steps.bit_count() > 1:
            return
        if any(map(is_sharded, parameters)):
            self.has_exchanged = True
            return
        trained = [p.detach() for p in parameters if p.requires_grad and p.layout == torch.strided]
        self._largest_parameter = max([self._largest_parameter, *(p.numel() for p in trained)])
        sums = download([checksum(p) for p in trained[:: len(trained) // _SAMPLED_PARAMETERS + 1]])
        self._samples.append((_tree.digest(p.shape for p in trained), _tree.digest(s.numpy() for s in sums)))

    def record(self) -> None:
        """Has the parameters of an isolated rank compared. Call this at the end of the script."""
        if not self.has_exchanged and self._largest_sent < self._largest_parameter:
            _agreement.record("isolated models", "samples", self._samples)


def _may_be_metrics(tensor: torch.Tensor) -> bool:
    if not (tensor.is_floating_point() or tensor.is_complex()) or tensor.ndim == 0:
        return True
    return tensor.ndim == 1 and len(tensor) <= _METRICS_MAX and not tensor.requires_grad
