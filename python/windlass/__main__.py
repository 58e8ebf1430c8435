"""Runs an unmodified PyTorch script: `windlass train --workers 4 -- python -m windlass train.py`.

Windlass trains the first model that the script calls, with the last optimizer that it created. Data loaders
yield each worker's partition of the data, except while gradients are disabled.
"""

import os
import runpy
import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.data import DataLoader

from ._errors import refused
from ._launcher import is_alone
from .torch import join
from .torch._data import PartitionedLoader, is_partitioned, partition


def _patch_torch() -> None:
    """Patches PyTorch to join the run when the script starts training."""
    optimizers: list[torch.optim.Optimizer] = []
    # Both identify the script's loaders by id(). `active` lists those that are being iterated over.
    partitioned: dict[int, PartitionedLoader] = {}
    active: list[int] = []
    original_init, original_iter = torch.optim.Optimizer.__init__, DataLoader.__iter__

    def record_optimizer(self: torch.optim.Optimizer, *args: Any, **kwargs: Any) -> None:
        original_init(self, *args, **kwargs)
        optimizers.append(self)

    def iterate_partition(self: DataLoader[Any]) -> Iterator[Any]:
        if not torch.is_grad_enabled() or id(self) in active or is_partitioned(self):
            yield from original_iter(self)
            return
        active.append(id(self))
        try:
            yield from partitioned.setdefault(id(self), partition(self))
        finally:
            active.remove(id(self))

    def join_on_forward(module: torch.nn.Module, _: Any) -> None:
        if not (torch.is_grad_enabled() and module.training and optimizers):
            return
        optimized = {id(p) for group in optimizers[-1].param_groups for p in group["params"]}
        in_module = {id(p) for p in module.parameters()}
        if in_module.isdisjoint(optimized):
            return
        hook.remove()
        if not optimized <= in_module:
            raise refused(
                f"the optimizer has parameters outside the first module called ({type(module).__name__})",
                hint="call windlass.torch.join() with a module that contains all of them",
            )
        join(module, optimizers[-1], partitioned[active[-1]] if active else None)

    torch.optim.Optimizer.__init__ = record_optimizer  # type: ignore[method-assign]
    DataLoader.__iter__ = iterate_partition  # type: ignore[method-assign, assignment]
    hook = register_module_forward_pre_hook(join_on_forward)


def main() -> None:
    """Runs the script named on the command line."""
    del sys.argv[0]
    if not sys.argv:
        sys.exit("usage: python -m windlass SCRIPT [ARGUMENT]...")
    if not is_alone():
        _patch_torch()
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")


main()
