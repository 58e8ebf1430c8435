"""Replaces the gradients of PyTorch parameters with their mean over all workers, in place where possible."""

import math
import struct
from collections.abc import Sequence

import torch

from ..._state._layout import Flat
from ..._state._replica import Loss
from ..._strategies import Average
from .._compat import owns_memory
from .._model._replica import dtype_name
from .._transfer import DownloadQueue, upload
from ._flat import flatten, gradient_of

# What a worker has for a parameter.
_NONE, _DENSE, _SPARSE = range(3)
# The worker's weight and its loss, which follow those in its note.
_WEIGHT_AND_LOSS = struct.Struct("<Qd")


class Exchange:
    """One averaging. Gradients are sent in the order of `parameters`."""

    def __init__(
        self,
        strategy: Average,
        parameters: Sequence[torch.Tensor],
        weight: int,
        examples: int,
        loss: Loss | None,
    ) -> None:
        self._strategy, self.parameters, self.weight, self._examples = strategy, parameters, weight, examples
        # The number of gradients that have been handed over.
        self.sent = 0
        # The flat gradients so far, and the indices of those that are not copies, by address.
        self._pieces: list[torch.Tensor] = []
        self._in_place: dict[int, int] = {}
        self._queue = None if all(parameter.is_cpu for parameter in parameters) else DownloadQueue()
        self._has_begun = False
        if self._queue is not None and isinstance(loss, torch.Tensor):
            # The loss arrives with the first gradients, which saves a wait for the GPU.
            self._queue.put(loss)
        else:
            self._begin(loss)

    def send(self, count: int) -> None:
        """Starts to exchange the first `count` gradients, which must be final. This never waits for a GPU."""
        if pieces := self._flatten(self._hand_over(count)):
            self._strategy.send_in_place(pieces)

    def is_in_place(self, index: int) -> bool:
        """Whether a gradient that has been sent is overwritten in the background, rather than by `finish`."""
        return index in self._in_place.values()

    @torch.no_grad()
    def finish(self, optimizers: Sequence[torch.optim.Optimizer], loss: torch.Tensor | None = None) -> float:
        """Exchanges the other gradients and waits for all means. Returns this worker's part of the weight.

        The optimizers must have the same learning rates on all workers. `loss` is averaged too.
        """
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        settings = repr([float(group["lr"]) for group in groups if group.get("lr") is not None]).encode()
        own = bytes(
            _NONE if p.grad is None else _SPARSE if p.grad.is_sparse else _DENSE for p in self.parameters
        )
        pieces = self._last_pieces()
        own += _WEIGHT_AND_LOSS.pack(self.weight, math.nan if loss is None else float(loss))
        notes = self._strategy.finish_in_place(pieces, settings, own)
        in_place, targets, means = set(self._in_place.values()), [], []
        for index, (parameter, piece) in enumerate(zip(self.parameters, self._pieces, strict=True)):
            kind = max((note[index] for note in notes), default=_NONE)
            if kind == _NONE:
                # Optimizers skip a parameter that no worker has used.
                parameter.grad = None
            elif kind == _SPARSE:
                parameter.grad = _unflatten(piece, parameter).to(parameter).to_sparse(1)
            elif index not in in_place:
                targets.append(_writable_gradient(parameter))
                means.append(_unflatten(piece, parameter))
        upload(targets, means, is_final=True)
        losses = [_WEIGHT_AND_LOSS.unpack(note[-_WEIGHT_AND_LOSS.size :]) for note in notes]
        total: int = sum(weight for weight, _ in losses)
        if loss is not None and total and not any(pace.has_skipped for pace in self._strategy.paces):
            # Autograd may have saved the old value.
            loss.data = torch.full_like(loss, sum(weight * value for weight, value in losses) / total)
        return self.weight / total if total else 0

    def _begin(self, loss: Loss | None) -> None:
        lengths = [parameter.numel() * (1 + parameter.is_complex()) for parameter in self.parameters]
        # The gradient of a parameter has the parameter's type, unless the script has set `grad_dtype`.
        dtypes = [dtype_name(getattr(p, "grad_dtype", p.dtype) or torch.float32) for p in self.parameters]
        reported = None if loss is None else float(loss)
        self._strategy.begin_in_place(lengths, dtypes, self.weight, self._examples, reported)
        self._has_begun = True

    def _last_pieces(self) -> list[Flat]:
        sends_early = self.sent > 0
        pieces = self._flatten(self._hand_over(len(self.parameters)))
        for bucket in () if self._queue is None else self._queue.take_rest():
            pieces += self._flatten(bucket)
            if sends_early:
                self._strategy.send_in_place(pieces)
                pieces = []
        return pieces

    def _hand_over(self, count: int) -> list[torch.Tensor]:
        """Takes the gradients up to `count`, and returns the next ones that are on the host."""
        gradients = [self._own_gradient(index) for index in range(self.sent, count)]
        self.sent = count
        if self._queue is None:
            return gradients
        for gradient in gradients:
            self._queue.put(gradient)
        return self._queue.take_arrived()

    def _own_gradient(self, index: int) -> torch.Tensor:
        """Returns a gradient whose flat form on the host may be overwritten."""
        gradient = self.parameters[index].grad
        if gradient is None or gradient.layout != torch.strided or not gradient.is_cpu:
            return gradient_of(self.parameters[index])
        if _owns_flat_memory(gradient) and self._in_place.setdefault(gradient.data_ptr(), index) == index:
            return gradient.detach()
        flat = flatten(gradient.detach())
        return flat.clone() if flat.data_ptr() == gradient.data_ptr() else flat

    def _flatten(self, arrived: list[torch.Tensor]) -> list[Flat]:
        if arrived and not self._has_begun:
            loss, *arrived = arrived
            self._begin(loss)
        pieces = [flatten(gradient) for gradient in arrived]
        self._pieces += pieces
        return [piece.numpy() for piece in pieces]


def _owns_flat_memory(gradient: torch.Tensor) -> bool:
    return gradient.dtype == torch.float32 and gradient.is_contiguous() and owns_memory(gradient)


def _unflatten(flat: torch.Tensor, parameter: torch.Tensor) -> torch.Tensor:
    elements = torch.view_as_complex(flat.clone().view(-1, 2)) if parameter.is_complex() else flat
    return elements.view(parameter.shape)


def _writable_gradient(parameter: torch.Tensor) -> torch.Tensor:
    if parameter.grad is None or not parameter.grad.is_contiguous() and 0 in parameter.grad.stride():
        parameter.grad = torch.empty_like(parameter)
    return parameter.grad.data
