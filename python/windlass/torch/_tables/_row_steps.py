"""Makes `optimizer.step()` and `clip_grad_norm_` include the rows of embedding tables."""

import functools
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from ..._errors import refused, warn
from ..._runtime._launcher import is_alone
from ..._session import session
from ..._state._table import Step
from ..._strategies import Average
from .. import _patches, _registry, _scaled_steps
from .._step_hooks import observe_optimizers
from .._steps import Closure
from ._row_gradients import RowGradients
from ._row_optim import Group, choose_hint, modules_of, row_optimizer
from ._table_module import TableModule, by_proxy, live

# Marks a parameter group. Unlike an attribute, this survives in the optimizer's `state_dict`.
_HAS_STEPPED_TABLES = "has_stepped_tables"
# The gradients of proxies, which the optimizer must not see while it steps.
_hidden = weakref.WeakKeyDictionary[TableModule, torch.Tensor]()
# The optimizer that has last stepped each table.
_stepped_by = weakref.WeakKeyDictionary[TableModule, weakref.ref[Optimizer]]()
# The gradients for which an optimizer has been looked for.
_checked = weakref.WeakSet[RowGradients]()


@functools.cache
def install() -> None:
    """Starts observing, unless that has already happened."""
    if not hasattr(torch.nn.utils, "get_total_norm"):
        raise refused(
            f"embedding tables need PyTorch 2.6 or later, but this is {torch.__version__}",
            hint="upgrade PyTorch",
        )
    observe_optimizers(_before_step, after_step)
    for patch in _patches.TOTAL_NORM:
        patch.install(_norm_with_rows)


def _before_step(optimizer: Optimizer, closure: Closure | None) -> Closure | None:
    has_stepped = False
    if closure is None:
        step(optimizer)
        return None

    def run_and_step() -> Any:
        nonlocal has_stepped
        if has_stepped:
            raise refused(
                f"{type(optimizer).__name__} computes several gradients per step, which embedding tables do "
                "not support",
                hint="train the tables with another optimizer",
            )
        loss = closure()
        has_stepped = step(optimizer)
        return loss

    return run_and_step


def step(optimizer: Optimizer) -> bool:
    """Updates the optimizer's tables, and returns whether any has a gradient. `after_step` must follow."""
    owned = [
        (sharing, group) for sharing, group in modules_of(optimizer) if sharing[0].proxy.grad is not None
    ]
    _checked.update(sharing[0].gradients for sharing, _ in owned)
    _check_for_untrained_tables()
    # GradScaler leaves it to a fused optimizer to unscale the gradients, and to skip the step.
    if not owned or getattr(optimizer, "found_inf", False):
        return False
    scale = float(getattr(optimizer, "grad_scale", None) or 1)
    steps = [step for sharing, group in owned for step in _steps_of(sharing, optimizer, group, scale)]
    if (strategy := session.current) is not None:
        strategy.step_tables(steps)
    else:
        for table, rows, lr in steps:
            assert table.local is not None
            table.local.update(*rows, lr)
    for (module, *_), group in owned:
        group[_HAS_STEPPED_TABLES] = True
        assert module.proxy.grad is not None
        _hidden[module], module.proxy.grad = module.proxy.grad, None
    return True


def after_step(*_: Any) -> None:
    """Gives the proxies their gradients back, which stay until `zero_grad()` like any other."""
    while _hidden:
        module, gradient = _hidden.popitem()
        module.proxy.grad = gradient


def _steps_of(sharing: list[TableModule], optimizer: Optimizer, group: Group, scale: float) -> list[Step]:
    """Returns the steps of the tables that share a proxy."""
    gradients, proxy = sharing[0].gradients, sharing[0].proxy
    _check_run(sharing)
    gradients.check_accumulated(proxy)
    for module in sharing:
        _check_optimizer(module, optimizer, group)
        _check_optimizer_state(module, group)
    rows = gradients.current(proxy, 1 / scale)
    return [
        Step(m.table, rows[m.slot], _scaled_steps.lr_of(group if m.lr is None else {"lr": m.lr}))
        for m in sharing
    ]


def _check_run(modules: list[TableModule]) -> None:
    distributed = torch.distributed
    if distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1:
        raise refused(
            "an embedding table cannot be trained in a script that has opened a process group",
            hint="remove torch.distributed from the script, and call windlass.torch.join()",
        )
    if not is_alone() and (any(m.table.remote is None for m in modules) or session.current is None):
        raise refused(
            "the script trains an embedding table that is not part of the run",
            hint="create the table before join(), and train it between join() and finish()",
        )


def _check_optimizer(module: TableModule, optimizer: Optimizer, group: Group) -> None:
    table, settings = module.table, row_optimizer(module, optimizer, group)
    if table.remote is None and _stepped_by.get(module) != weakref.ref(optimizer):
        _stepped_by[module] = weakref.ref(optimizer)
        table.configure("", settings)
    if settings != table.settings["optimizer"]:
        raise refused(
            f"the optimizer of an embedding table changed from {table.settings['optimizer']} to {settings}, "
            "but only its learning rate may change",
            hint=choose_hint(settings["name"]),
        )


def _check_optimizer_state(module: TableModule, group: Group) -> None:
    """With `nn.Embedding`, a new optimizer would start without state. Loaded state is meant to continue."""
    table, name = module.table, module.table.settings["optimizer"]["name"]
    is_new = module.optimizer is None and _HAS_STEPPED_TABLES not in group
    if is_new and table.has_trained_state and name != "sgd":
        raise refused(
            "the optimizer is new, but the rows of an embedding table have the state of an earlier one",
            hint='to reset that, load the table\'s state_dict() without the key "optimizer_state"; to '
            f"continue from it, {choose_hint(name)}",
        )
    table.has_trained_state = name != "sgd"


def _check_for_untrained_tables() -> None:
    owners = [sharing[0] for sharing in by_proxy(live)]
    if unchecked := {m.gradients for m in owners if m.gradients not in _checked and m.proxy.grad is not None}:
        _checked.update(unchecked)
        optimizers = [
            optimizer for optimizer in _registry.scan(Optimizer) if "param_groups" in vars(optimizer)
        ]
        if unchecked - {sharing[0].gradients for o in optimizers for sharing, _ in modules_of(o)}:
            warn(
                "untrained-table",
                "an embedding table is not trained, because no optimizer has its parameter",
                hint="pass all of model.parameters() to the optimizer, or freeze the table",
            )


def _norm_with_rows(total_norm: Callable[..., Any], tensors: Any, *args: Any, **kwargs: Any) -> Any:
    """Makes a norm use the row gradients. Their proxies have only the 2-norm, and only within one worker."""
    tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
    by_gradient = {id(module.proxy.grad): module for module, *_ in by_proxy(live)}
    modules = {index: by_gradient[id(t)] for index, t in enumerate(tensors) if id(t) in by_gradient}
    rows = {index: module.gradients.current(module.proxy) for index, module in modules.items()}
    averaged = {
        (index, slot): (rows[index][slot], dim)
        for index, module in modules.items()
        if module.gradients.is_averaged
        for slot, dim in enumerate(module.gradients.dims)
    }
    if averaged and isinstance(strategy := session.current, Average):
        for (index, slot), total in zip(averaged, strategy.tables.sum(list(averaged.values())), strict=True):
            rows[index][slot] = total
    for index, parts in rows.items():
        if len(values := np.concatenate([part.values for part in parts])):
            tensors[index] = torch.from_numpy(values).to(tensors[index])
    return total_norm(tensors, *args, **kwargs)
