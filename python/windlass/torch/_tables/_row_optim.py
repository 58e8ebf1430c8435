"""Chooses the optimizer of an embedding table, from its arguments and the script's optimizer."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import optim

from ..._errors import refused
from ..._state._table import default_optimizer
from ..._windlass import Refused
from ._table_module import TableModule, by_proxy, live

_ADAM = {"amsgrad": False, "max_momentum": None}
# For each class: the row optimizer, and the options that rows support only at these values.
_EQUIVALENTS: dict[type, tuple[str, dict[str, Any]]] = {
    optim.SGD: ("sgd", {"momentum": 0}),
    optim.Adagrad: ("adagrad", {"lr_decay": 0, "initial_accumulator_value": 0}),
    optim.Adam: ("adam", _ADAM),
    optim.AdamW: ("adam", _ADAM),
    optim.SparseAdam: ("adam", _ADAM),
}

Group = dict[str, Any]


def choose_hint(name: str) -> str:
    """Returns the remedy for an optimizer that rows cannot follow."""
    return f'give the table its own optimizer, as in Embedding(dim=16, optimizer="{name}")'


def modules_of(optimizer: optim.Optimizer) -> Iterator[tuple[list[TableModule], Group]]:
    """Yields the tables of each proxy that an optimizer updates, with its parameter group."""
    modules = {id(sharing[0].proxy): sharing for sharing in by_proxy(live)}
    for group in optimizer.param_groups if modules else ():
        yield from ((modules.pop(id(p)), group) for p in group["params"] if id(p) in modules)


def row_optimizer(module: TableModule, optimizer: optim.Optimizer | None, group: Group) -> dict[str, Any]:
    """Returns the settings of a table's optimizer. Raises `Refused` if rows cannot use the script's."""
    decay = {} if module.weight_decay is None else {"weight_decay": float(module.weight_decay)}
    if group.get("maximize"):
        raise refused(
            "an embedding table cannot be trained with maximize=True", hint="negate the loss instead"
        )
    if module.optimizer is not None or optimizer is None:
        return default_optimizer(module.optimizer or "sgd") | decay
    problem = f"the rows of an embedding table cannot be trained with {type(optimizer).__name__}"
    if type(optimizer) not in _EQUIVALENTS:
        raise refused(problem, hint=choose_hint("adam"))
    name, required = _EQUIVALENTS[type(optimizer)]
    for key, value in required.items():
        if group.get(key, value) != value:
            raise refused(f"{problem} and {key}={group[key]}", hint=choose_hint(name))
    settings = {"weight_decay": group.get("weight_decay", 0)}
    if name != "sgd":
        settings["epsilon"] = group["eps"]
    if name == "adam":
        settings["beta1"], settings["beta2"] = group["betas"]
        # Without weight decay, AdamW is Adam, and stored plans have it under that name.
        if settings["weight_decay"] and group.get("decoupled_weight_decay", type(optimizer) is optim.AdamW):
            name = "adamw"
    return {"name": name, **{key: float(value) for key, value in settings.items()}, **decay}


def configure(modules: Mapping[str, TableModule], optimizers: Sequence[optim.Optimizer]) -> None:
    """Gives the tables of a model that joins a run their names and optimizers."""
    owners = {m: (o, group) for o in optimizers for sharing, group in modules_of(o) for m in sharing}
    for module, name in {module: name for name, module in reversed(list(modules.items()))}.items():
        optimizer, group = owners.get(module, (None, {}))
        try:
            settings = row_optimizer(module, optimizer, group)
        except Refused:
            if module.proxy.requires_grad:
                raise
            settings = row_optimizer(module, None, {})
        if settings["name"] == "adamw" and module.optimizer is None and not module.proxy.requires_grad:
            # Stored plans give such a frozen table no optimizer state, and their runs must resume.
            settings = row_optimizer(module, None, {})
        module.table.configure(name, settings)
