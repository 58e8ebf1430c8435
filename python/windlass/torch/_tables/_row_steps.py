"""Makes `optimizer.step()` and `clip_grad_norm_` include the rows of embedding tables."""

import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from ..._errors import refused, warn
from ..._runtime._launcher import is_alone
from ..._session import session
from ..._state._table import Step
from ..._strategies import Average
from .. import _patches, _registry
from .._steps import Closure, observe_optimizers
from ._row_gradients import scaled
from ._row_optim import Group, choose_hint, modules_of, row_optimizer
from ._table_module import TableModule, live

# Marks a parameter group. Unlike an attribute, this survives in the optimizer's `state_dict`.
_HAS_STEPPED_TABLES = "has_stepped_tables"
# The gradients of proxies, which the optimizer must not see while it steps.
_hidden = weakref.WeakKeyDictionary[TableModule, torch.Tensor]()
# The optimizer that has last stepped each table.
_stepped_by = weakref.WeakKeyDictionary[TableModule, weakref.ref[Optimizer]]()
# The tables for which an optimizer has been looked for.
_checked = weakref.WeakSet[TableModule]()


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
    owned = {module: group for module, group in modules_of(optimizer) if module.proxy.grad is not None}
    _checked.update(owned)
    _check_for_untrained_tables()
    # GradScaler leaves it to a fused optimizer to unscale the gradients, and to skip the step.
    if not owned or getattr(optimizer, "found_inf", False):
        return False
    scale = float(getattr(optimizer, "grad_scale", None) or 1)
    steps = []
    for module, group in owned.items():
        _check_step(module, optimizer, group)
        _check_optimizer_state(module, group)
        lr = float(group["lr"] if module.lr is None else module.lr)
        steps.append(Step(module.table, scaled(module.gradients.current(module.proxy), 1 / scale), lr))
    if (strategy := session.current) is not None:
        strategy.step_tables(steps)
    else:
        for table, rows, lr in steps:
            assert table.local is not None
            table.local.update(*rows, lr)
    for module, group in owned.items():
        group[_HAS_STEPPED_TABLES] = True
        assert module.proxy.grad is not None
        _hidden[module], module.proxy.grad = module.proxy.grad, None
    return True


def after_step(*_: Any) -> None:
    """Gives the proxies their gradients back, which stay until `zero_grad()` like any other."""
    while _hidden:
        module, gradient = _hidden.popitem()
        module.proxy.grad = gradient


def _check_step(module: TableModule, optimizer: Optimizer, group: Group) -> None:
    table, distributed = module.table, torch.distributed
    if distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1:
        raise refused(
            "an embedding table cannot be trained in a script that has opened a process group",
            hint="remove torch.distributed from the script, and call windlass.torch.join()",
        )
    if not is_alone() and (table.remote is None or session.current is None):
        raise refused(
            "the script trains an embedding table that is not part of the run",
            hint="create the table before join(), and train it between join() and finish()",
        )
    module.gradients.check_accumulated(module.proxy)
    settings = row_optimizer(module, optimizer, group)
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
    """With `nn.Embedding`, a new optimizer would start without state."""
    table = module.table
    had_state, table.has_optimizer_state = (
        table.has_optimizer_state,
        table.settings["optimizer"]["name"] != "sgd",
    )
    if (
        had_state
        and table.has_optimizer_state
        and module.optimizer is None
        and _HAS_STEPPED_TABLES not in group
    ):
        warn(
            "the rows of an embedding table keep their optimizer state, although the optimizer is new",
            hint='to reset it, load the table\'s state_dict() without the key "optimizer_state"',
        )


def _check_for_untrained_tables() -> None:
    if unchecked := {module for module in live if module not in _checked and module.proxy.grad is not None}:
        _checked.update(unchecked)
        optimizers = [
            optimizer for optimizer in _registry.scan(Optimizer) if "param_groups" in vars(optimizer)
        ]
        if unchecked - {module for optimizer in optimizers for module, _ in modules_of(optimizer)}:
            warn(
                "an embedding table is not trained, because no optimizer has its parameter",
                hint="pass all of model.parameters() to the optimizer, or freeze the table",
            )


def _norm_with_rows(total_norm: Callable[..., Any], tensors: Any, *args: Any, **kwargs: Any) -> Any:
    """Makes a norm use the row gradients. Their proxies have only the 2-norm, and only within one worker."""
    tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
    by_gradient = {id(module.proxy.grad): module for module in live}
    modules = {index: by_gradient[id(t)] for index, t in enumerate(tensors) if id(t) in by_gradient}
    rows = {index: module.gradients.current(module.proxy) for index, module in modules.items()}
    averaged = {i: (rows[i], m.embedding_dim) for i, m in modules.items() if m.gradients.is_averaged}
    if averaged and isinstance(strategy := session.current, Average):
        rows.update(zip(averaged, strategy.tables.sum(list(averaged.values())), strict=True))
    for index, (_, values) in rows.items():
        if len(values):
            tensors[index] = torch.from_numpy(values).to(tensors[index])
    return total_norm(tensors, *args, **kwargs)
