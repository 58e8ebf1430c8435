"""Replaces the gradients of PyTorch parameters with their mean over all workers, in place where possible."""

import struct
from collections.abc import Sequence

import torch

from ..._state._layout import Flat
from ..._strategies import Average
from .._compat import owns_memory
from ._overlap import gradient_of

# What a worker has for a parameter.
_NONE, _DENSE, _SPARSE = range(3)
# The worker's weight, which follows those in its note.
_WEIGHT = struct.Struct("<Q")


class Exchange:
    """One averaging. Gradients are sent in the order of `parameters`."""

    def __init__(
        self,
        strategy: Average,
        parameters: Sequence[torch.Tensor],
        weight: int,
        examples: int,
        loss: float | None,
    ) -> None:
        self._strategy, self.parameters, self.weight = strategy, parameters, weight
        # The flat gradients so far, and the indices of those that are not copies, by address.
        self._pieces: list[torch.Tensor] = []
        self._in_place: dict[int, int] = {}
        lengths = [parameter.numel() * (1 + parameter.is_complex()) for parameter in parameters]
        strategy.begin_in_place(lengths, weight, examples, loss)

    @property
    def sent(self) -> int:
        """The number of gradients that have been handed over."""
        return len(self._pieces)

    def send(self, count: int) -> None:
        """Starts to exchange the first `count` gradients, which must be final."""
        self._strategy.send_in_place(self._flatten(count))

    @torch.no_grad()
    def finish(self, settings: bytes) -> float:
        """Exchanges the other gradients and waits for all means. Returns this worker's part of the weight."""
        own = bytes(
            _NONE if p.grad is None else _SPARSE if p.grad.is_sparse else _DENSE for p in self.parameters
        )
        own += _WEIGHT.pack(self.weight)
        notes = self._strategy.finish_in_place(self._flatten(len(self.parameters)), settings, own)
        in_place = set(self._in_place.values())
        for index, (parameter, piece) in enumerate(zip(self.parameters, self._pieces, strict=True)):
            kind = max((note[index] for note in notes), default=_NONE)
            if kind != _DENSE or index not in in_place:
                _set_gradient(parameter, piece, kind)
        total: int = sum(_WEIGHT.unpack(note[-_WEIGHT.size :])[0] for note in notes)
        return self.weight / total if total else 0

    def _flatten(self, count: int) -> list[Flat]:
        first = self.sent
        for index, parameter in enumerate(self.parameters[first:count], first):
            gradient = parameter.grad
            if gradient is None or gradient.layout != torch.strided:
                piece = gradient_of(parameter)
            elif (
                _owns_flat_memory(gradient) and self._in_place.setdefault(gradient.data_ptr(), index) == index
            ):
                piece = gradient.detach().view(-1)
            else:
                piece = gradient_of(parameter)
                piece = piece.clone() if piece.data_ptr() == gradient.data_ptr() else piece
            self._pieces.append(piece)
        return [piece.numpy() for piece in self._pieces[first:]]


def _owns_flat_memory(gradient: torch.Tensor) -> bool:
    is_flat = gradient.is_cpu and gradient.dtype == torch.float32 and gradient.is_contiguous()
    return is_flat and owns_memory(gradient)


def _set_gradient(parameter: torch.Tensor, flat: torch.Tensor, kind: int) -> None:
    if kind == _NONE:
        # Optimizers skip a parameter that no worker has used.
        parameter.grad = None
        return
    mean = torch.view_as_complex(flat.clone().view(-1, 2)) if parameter.is_complex() else flat
    mean = mean.view(parameter.shape)
    if kind == _SPARSE:
        parameter.grad = mean.to(parameter).to_sparse(1)
    elif parameter.grad is None or not parameter.grad.is_contiguous() and 0 in parameter.grad.stride():
        parameter.grad = torch.empty_like(parameter).copy_(mean)
    else:
        parameter.grad.data.copy_(mean)
