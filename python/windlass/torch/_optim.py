"""Tells which optimizers of PyTorch the servers have, too, and with which settings."""

from typing import Any

import torch

from .._windlass import Refused

# The server's name, the settings that it has, and those that must be as they are by default.
_KNOWN: dict[type, tuple[str, dict[str, str], dict[str, Any]]] = {
    torch.optim.SGD: ("sgd", {"weight_decay": "weight_decay"}, {"dampening": 0}),
    torch.optim.Adagrad: (
        "adagrad",
        {"epsilon": "eps", "weight_decay": "weight_decay"},
        {"lr_decay": 0, "initial_accumulator_value": 0},
    ),
    torch.optim.RMSprop: (
        "rmsprop",
        {"rho": "alpha", "epsilon": "eps", "weight_decay": "weight_decay"},
        {"momentum": 0, "centered": False},
    ),
    torch.optim.Adam: (
        "adam",
        {"epsilon": "eps", "weight_decay": "weight_decay"},
        {"amsgrad": False, "decoupled_weight_decay": False},
    ),
    torch.optim.AdamW: ("adamw", {"epsilon": "eps", "weight_decay": "weight_decay"}, {"amsgrad": False}),
}
_MAY_DIFFER = ("params", "lr", "initial_lr", "weight_decay")


def on_servers(optimizer: torch.optim.Optimizer) -> tuple[str, dict[int, tuple[float, float]]] | None:
    """The optimizer in the words of the servers, and for each parameter its factor of the rate and its weight
    decay. None if the servers have no such optimizer, or not with these settings.
    """
    first, *others = optimizer.param_groups
    # OneCycleLR and CyclicLR change the momentum, too.
    if type(optimizer) not in _KNOWN or optimizer.state or "max_momentum" in first:
        return None
    name, settings, fixed = _KNOWN[type(optimizer)]
    fixed = {**fixed, "maximize": False}
    if any(first.get(key, value) != value for key, value in fixed.items()) or not float(first["lr"]):
        return None
    if any(first[key] != group[key] for group in others for key in first if key not in _MAY_DIFFER):
        return None
    given = {setting: first[key] for setting, key in settings.items()}
    if "betas" in first:
        given |= {"beta1": first["betas"][0], "beta2": first["betas"][1]}
    if first.get("momentum"):
        name, given["mu"] = "nesterov" if first["nesterov"] else "momentum", first["momentum"]
    rules = {
        id(parameter): (float(group["lr"]) / float(first["lr"]), float(group["weight_decay"]))
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    return f"{name}:{','.join(f'{key}={float(value)!r}' for key, value in given.items())}", rules


class Settings:
    """An optimizer's settings as the servers have them. Only the learning rate goes with a push."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer, groups = optimizer, optimizer.param_groups
        self._factors = [float(group["lr"]) / float(groups[0]["lr"]) for group in groups]
        self._fixed = [{key: group[key] for key in optimizer.defaults if key != "lr"} for group in groups]

    def rate(self) -> float:
        """The learning rate of the first group now. Refuses if the servers would make another step by it."""
        groups, way_out = self._optimizer.param_groups, 'join with share="updates"'
        if len(groups) != len(self._fixed):
            raise Refused(
                f"the optimizer has got another parameter group: add it before join(), or {way_out}"
            )
        first = float(groups[0]["lr"])
        for group, factor, fixed in zip(groups, self._factors, self._fixed, strict=True):
            if abs(float(group["lr"]) - factor * first) > 1e-6 * abs(float(group["lr"])):
                raise Refused(f"the rates of the parameter groups no longer keep their ratio: {way_out}")
            for key, value in fixed.items():
                if group[key] != value:
                    raise Refused(f"the optimizer's {key} has changed, which the servers keep: {way_out}")
        return first
