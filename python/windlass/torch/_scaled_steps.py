"""Applies the factor of `--lr auto` to the steps of a script's optimizers.

A learning rate is multiplied only while its optimizer steps. Schedulers, checkpoints and the script itself
see the script's own, so a schedule keeps its shape however it is computed.
"""

from typing import Any

from torch import nn
from torch.optim import Optimizer

from .._runtime import _lr_factor

Group = dict[str, Any]

# For each parameter group that is stepping, by its id: its outermost optimizer, and its own learning rate.
_stepping: dict[int, tuple[Optimizer, Group, Any]] = {}


def lr_of(group: Group) -> float:
    """Returns the learning rate of a group's steps, whether or not one is in progress."""
    return float(group["lr"]) if id(group) in _stepping else _lr_factor.scaled(float(group["lr"]))


def begin(optimizer: Optimizer) -> None:
    """Called before an optimizer steps. A wrapper such as Lookahead shares the groups of another."""
    if _lr_factor.factor() is None:
        return
    for group in optimizer.param_groups:
        # An optimizer of plain tensors, such as adversarial inputs, does not train the model.
        is_of_model = any(isinstance(tensor, nn.Parameter) for tensor in group["params"])
        if is_of_model and group.get("lr") is not None and id(group) not in _stepping:
            own = group["lr"]
            lr = _lr_factor.scaled(float(own))
            _stepping[id(group)] = optimizer, group, own
            group["lr"] = own.new_full((), lr) if hasattr(own, "new_full") else lr


def end(optimizer: Optimizer) -> None:
    """Called after an optimizer has stepped."""
    for owner, group, own in list(_stepping.values()):
        if owner is optimizer:
            group["lr"] = own
            del _stepping[id(group)]
