"""Rejects a CUDA graph that captures work which Windlass must see. A replay runs no Python."""

import weakref
from collections.abc import Iterable

import torch
from torch import nn
from torch.optim import Optimizer

from .._errors import refused

# The optimizers whose step is in a graph, although they took no part in the run at the time.
_captured: weakref.WeakSet[Optimizer] = weakref.WeakSet()


def is_capturing() -> bool:
    """Whether this thread's work on a GPU is being recorded instead of run."""
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())  # type: ignore[no-untyped-call]


def lost_replays(work: str) -> Exception:
    """Returns the error for a graph that captures this."""
    return refused(
        f"a CUDA graph captures {work}, so its replays would not be synchronized with the other workers",
        hint='capture only the model, with torch.compile(model, mode="reduce-overhead") or '
        "torch.cuda.make_graphed_callables(), and call backward() and optimizer.step() as usual",
    )


def record_step(optimizer: Optimizer) -> None:
    """Called when a graph captures the step of an optimizer that is not a part of the run."""
    _captured.add(optimizer)


def check_step_of_module(optimizer: Optimizer) -> None:
    """Raises `Refused` unless a captured optimizer has only plain tensors, such as adversarial inputs."""
    if any(isinstance(parameter, nn.Parameter) for parameter in _parameters_of(optimizer)):
        raise lost_replays("optimizer.step()")


def check_joining(parameters: Iterable[torch.Tensor] | None = None) -> None:
    """Raises `Refused` if a graph updates any of these parameters, or by default those of any module."""
    if is_capturing():
        raise lost_replays("the start of training")
    own = None if parameters is None else set(map(id, parameters))
    for optimizer in _captured:
        if own is None:
            check_step_of_module(optimizer)
        elif not own.isdisjoint(map(id, _parameters_of(optimizer))):
            raise lost_replays("optimizer.step()")


def _parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
