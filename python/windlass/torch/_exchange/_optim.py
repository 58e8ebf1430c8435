"""Maps PyTorch optimizers to the equivalent server optimizers."""

import math
from typing import Any

import torch

from ..._errors import refused
from ..._runtime._connection import ServerOptimizer
from ..._state._conventions import conventions
from ..._strategies.choice import use_updates
from .. import _scaled_steps

# For each class: the server optimizer's name, a map from its hyperparameters to PyTorch's names for them, and
# the PyTorch options that the servers support only at these values.
_SUPPORTED: dict[type, tuple[str, dict[str, str], dict[str, Any]]] = {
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
# The settings in which parameter groups may differ.
_PER_GROUP_KEYS = ("lr", "weight_decay")


def server_equivalent(
    optimizers: list[torch.optim.Optimizer], parameters: dict[str, torch.Tensor]
) -> tuple[ServerOptimizer | None, str | None]:
    """Returns the server optimizer that takes the same steps, or else the reason why there is none."""
    if len(optimizers) > 1:
        return None, "the servers run only one optimizer"
    optimizer = optimizers[0]
    if not _is_supported(optimizer):
        return None, f"the servers cannot run {type(optimizer).__name__} with these settings"
    first, (name, torch_names, _) = optimizer.param_groups[0], _SUPPORTED[type(optimizer)]
    settings = {setting: first[key] for setting, key in torch_names.items()}
    if "betas" in first:
        settings |= {"beta1": first["betas"][0], "beta2": first["betas"][1]}
    if first.get("momentum"):
        name, settings["mu"] = "nesterov" if first["nesterov"] else "momentum", first["momentum"]
    rules = {
        id(parameter): {"rate": ratio, "weight_decay": float(group["weight_decay"])}
        for group, ratio in zip(optimizer.param_groups, _lr_ratios(optimizer), strict=True)
        for parameter in group["params"]
    }
    trained = {key: parameter for key, parameter in parameters.items() if parameter.requires_grad}
    if missing := [key for key, parameter in trained.items() if id(parameter) not in rules]:
        return None, f"{missing[0]} requires a gradient but is not in the optimizer"
    arguments = ",".join(f"{key}={float(value)!r}" for key, value in settings.items())
    return ServerOptimizer(f"{name}:{arguments}", {key: rules[id(p)] for key, p in trained.items()}), None


def _is_supported(optimizer: torch.optim.Optimizer) -> bool:
    first, *others = optimizer.param_groups
    # OneCycleLR and CyclicLR add max_momentum. They schedule the momentum, which is constant on the servers.
    if type(optimizer) not in _SUPPORTED or "max_momentum" in first:
        return False
    # Adagrad has state from its construction on.
    if any(float(state.get("step", 1)) for state in optimizer.state.values()):
        return False
    if conventions.has_fewer_server_optimizers and not _was_supported_in_format_3(optimizer):
        return False
    required = {**_SUPPORTED[type(optimizer)][2], "maximize": False}
    shared = [key for key in optimizer.defaults if key not in _PER_GROUP_KEYS]
    return (
        all(first.get(key, value) == value for key, value in required.items())
        and all(first[key] == group[key] for group in others for key in shared)
        and all(map(math.isfinite, _lr_ratios(optimizer)))
    )


def _was_supported_in_format_3(optimizer: torch.optim.Optimizer) -> bool:
    """Such a plan does not store its strategy, so the rule that chose it is applied again."""
    first, *others = optimizer.param_groups
    keys = [key for key in first if key not in ("params", "initial_lr", *_PER_GROUP_KEYS)]
    has_equal_groups = all(first[key] == group.get(key) for group in others for key in keys)
    return not optimizer.state and float(first["lr"]) != 0 and has_equal_groups


def _lr_ratios(optimizer: torch.optim.Optimizer) -> list[float]:
    """Returns each group's learning rate relative to the first's. A warmup may have set all of them to 0."""
    groups = optimizer.param_groups
    lrs = [
        float(group["lr"] if groups[0]["lr"] else group.get("initial_lr", group["lr"])) for group in groups
    ]
    return [lr / lrs[0] if lrs[0] else math.inf if lr else 1.0 for lr in lrs]


class Hyperparameters:
    """The hyperparameters that the servers received at join. Only the learning rate is sent with a push."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer, groups = optimizer, optimizer.param_groups
        self._lr_ratios = _lr_ratios(optimizer)
        self._constants = [{key: group[key] for key in optimizer.defaults if key != "lr"} for group in groups]

    def current_lr(self) -> float:
        """Returns the first group's learning rate. Raises if the script has changed anything else."""
        groups = self._optimizer.param_groups
        if len(groups) != len(self._constants):
            raise refused(
                "a parameter group was added to the optimizer during training",
                hint=f"add it before training begins, or {use_updates()}",
            )
        lr = float(groups[0]["lr"])
        for group, ratio, constants in zip(groups, self._lr_ratios, self._constants, strict=True):
            if abs(float(group["lr"]) - ratio * lr) > 1e-6 * abs(float(group["lr"])):
                raise refused(
                    "the ratio between the learning rates of the parameter groups changed during training",
                    hint=use_updates(),
                )
            for key, value in constants.items():
                if group[key] != value:
                    raise refused(
                        f"the optimizer's {key} changed during training, but it is constant on the servers",
                        hint=use_updates(),
                    )
        return _scaled_steps.lr_of(groups[0])
