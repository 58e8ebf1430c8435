"""Moves an optimizer's own copy of the weights along with the parameters that Windlass replaces.

Schedule-free optimizers, Lookahead and MADGRAD derive the parameters from such a copy. If it stayed behind,
each of their steps would undo a part of the other workers' progress.
"""

import contextlib
import weakref
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import torch
from torch.optim import Optimizer

from .._state._devices import is_dtensor

# The state of PyTorch's usual optimizers, which needs no test.
_MOMENTS = frozenset(
    {"step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "square_avg", "sum"}
)
# A copy is tested on this many parameters, and is within this fraction of their norm when it first appears.
_TESTED_PARAMETERS, _DISTANCE_MAX = 8, 0.5

# Whether each key of an optimizer's state holds a copy, as found by this process and before a restart.
_found = weakref.WeakKeyDictionary[Optimizer, dict[Any, bool]]()
_restored = weakref.WeakKeyDictionary[Optimizer, dict[Any, bool]]()


def after_step(optimizer: Optimizer) -> None:
    """Examines the state that this step has created."""
    state = next(iter(getattr(optimizer, "state", {}).values()), None)
    if isinstance(state, dict) and (keys := state.keys() - _MOMENTS):
        found = _found.setdefault(optimizer, _restored.get(optimizer, {}))
        found |= {key: _is_copy(_pairs(optimizer, key)[:_TESTED_PARAMETERS]) for key in keys - found.keys()}


def keys_of(optimizer: Optimizer) -> list[Any]:
    """Returns the keys of the copies in an optimizer's state."""
    return [key for key, is_copy in _found.get(optimizer, {}).items() if is_copy]


def restore_keys(optimizer: Optimizer, keys: Iterable[Any]) -> None:
    """Takes an earlier result of `keys_of`, because the copies may be far from the parameters by now."""
    _restored[optimizer] = dict.fromkeys(keys, True)


def exist() -> bool:
    """Whether an optimizer has such a copy."""
    return any(map(keys_of, _found))


@contextlib.contextmanager
def moving_along(tensors: Collection[torch.Tensor]) -> Iterator[None]:
    """Adds the change that the block makes to these tensors to their copies."""
    pairs = [pair for optimizer in _found for key in keys_of(optimizer) for pair in _pairs(optimizer, key)]
    written = set(map(id, tensors)) if pairs else set()
    moved = [(_local(p), _local(p).clone(), _local(copy)) for p, copy in pairs if id(p) in written]
    yield
    for parameter, before, copy in moved:
        copy.sub_(before.sub_(parameter).to(copy.device))


def _pairs(optimizer: Optimizer, key: Any) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Returns each parameter with its state under this key, if that has the same shape and other memory."""
    found = ((p, state.get(key)) for p, state in optimizer.state.items() if isinstance(p, torch.Tensor))
    return [
        (parameter, value)
        for parameter, value in found
        if isinstance(value, torch.Tensor) and value.is_floating_point() and value.shape == parameter.shape
        if not value.is_sparse and _local(value).data_ptr() != _local(parameter).data_ptr()
    ]


def _is_copy(pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> bool:
    parts = [(_local(parameter), _local(value).to(parameter.device)) for parameter, value in pairs]
    distance = sum(float((value - parameter).float().square().sum()) for parameter, value in parts)
    return distance < _DISTANCE_MAX**2 * sum(
        float(parameter.float().square().sum()) for parameter, _ in parts
    )


def _local(tensor: Any) -> torch.Tensor:
    part: torch.Tensor = tensor.detach().to_local() if is_dtensor(tensor) else tensor
    return part.data
