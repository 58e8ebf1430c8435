"""Maps PyTorch optimizers to the equivalent server optimizers."""

from typing import Any, NamedTuple

import torch

from .._errors import refused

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
# The keys in which parameter groups may differ.
_PER_GROUP_KEYS = ("params", "lr", "initial_lr", "weight_decay")

USE_LOCAL_OPTIMIZER = 'pass share="updates" to join(), which runs the optimizer on each worker'


class ServerOptimizer(NamedTuple):
    """A PyTorch optimizer, described for the servers."""

    # The name and hyperparameters, in the syntax of --optimizer.
    spec: str
    # For the id() of each parameter: its learning rate relative to the first group's, and its weight decay.
    rules: dict[int, tuple[float, float]]


def server_equivalent(optimizer: torch.optim.Optimizer) -> ServerOptimizer | None:
    """Returns the server optimizer that takes the same steps, or None if there is none."""
    first, *others = optimizer.param_groups
    # OneCycleLR and CyclicLR add max_momentum. They schedule the momentum, which is constant on the servers.
    if type(optimizer) not in _SUPPORTED or optimizer.state or "max_momentum" in first:
        return None
    name, torch_names, required = _SUPPORTED[type(optimizer)]
    required = {**required, "maximize": False}
    if any(first.get(key, value) != value for key, value in required.items()) or not float(first["lr"]):
        return None
    if any(first[key] != group[key] for group in others for key in first if key not in _PER_GROUP_KEYS):
        return None
    settings = {setting: first[key] for setting, key in torch_names.items()}
    if "betas" in first:
        settings |= {"beta1": first["betas"][0], "beta2": first["betas"][1]}
    if first.get("momentum"):
        name, settings["mu"] = "nesterov" if first["nesterov"] else "momentum", first["momentum"]
    rules = {
        id(parameter): (float(group["lr"]) / float(first["lr"]), float(group["weight_decay"]))
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    arguments = ",".join(f"{key}={float(value)!r}" for key, value in settings.items())
    return ServerOptimizer(f"{name}:{arguments}", rules)


class Hyperparameters:
    """The hyperparameters that the servers received at join. Only the learning rate is sent with a push."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer, groups = optimizer, optimizer.param_groups
        self._lr_ratios = [float(group["lr"]) / float(groups[0]["lr"]) for group in groups]
        self._constants = [{key: group[key] for key in optimizer.defaults if key != "lr"} for group in groups]

    def current_lr(self) -> float:
        """Returns the first group's learning rate. Raises if the script has changed anything else."""
        groups = self._optimizer.param_groups
        if len(groups) != len(self._constants):
            raise refused(
                "a parameter group was added to the optimizer after join()",
                hint=f"add it before join(), or {USE_LOCAL_OPTIMIZER}",
            )
        lr = float(groups[0]["lr"])
        for group, ratio, constants in zip(groups, self._lr_ratios, self._constants, strict=True):
            if abs(float(group["lr"]) - ratio * lr) > 1e-6 * abs(float(group["lr"])):
                raise refused(
                    "the ratio between the learning rates of the parameter groups changed after join()",
                    hint=USE_LOCAL_OPTIMIZER,
                )
            for key, value in constants.items():
                if group[key] != value:
                    raise refused(
                        f"the optimizer's {key} changed after join(), but it is constant on the servers",
                        hint=USE_LOCAL_OPTIMIZER,
                    )
        return lr
