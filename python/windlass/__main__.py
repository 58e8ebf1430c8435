"""Trains a PyTorch script as it stands: `windlass train --workers 4 -- python -m windlass train.py`.

The model is the first that the script calls, and the optimizer the last that it has made. Loaders give each
worker its part of the data, except where no gradients are computed.
"""

import os
import runpy
import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.data import DataLoader

from . import torch as shared
from ._launcher import is_alone
from ._windlass import Refused
from .torch._data import PartLoader, deal, is_part


def _share() -> None:
    """Has PyTorch join the run when the script begins to train."""
    optimizers: list[torch.optim.Optimizer] = []
    # The loaders of this worker by those of the script, and those that are being gone through.
    loaders: dict[int, PartLoader] = {}
    going: list[int] = []
    make, iterate = torch.optim.Optimizer.__init__, DataLoader.__iter__

    def made(self: torch.optim.Optimizer, *args: Any, **more: Any) -> None:
        make(self, *args, **more)
        optimizers.append(self)

    def part(self: DataLoader[Any]) -> Iterator[Any]:
        if not torch.is_grad_enabled() or id(self) in going or is_part(self):
            yield from iterate(self)
            return
        going.append(id(self))
        try:
            yield from loaders.setdefault(id(self), deal(self))
        finally:
            going.remove(id(self))

    def called(module: torch.nn.Module, _: Any) -> None:
        if not (torch.is_grad_enabled() and module.training and optimizers):
            return
        trained = {id(p) for group in optimizers[-1].param_groups for p in group["params"]}
        known = {id(p) for p in module.parameters()}
        if known.isdisjoint(trained):
            return
        hook.remove()
        if not trained <= known:
            raise Refused(
                f"the optimizer has more parameters than the {type(module).__name__} that is called first: "
                "join by windlass.torch.join"
            )
        shared.join(module, optimizers[-1], loaders[going[-1]] if going else None)

    torch.optim.Optimizer.__init__ = made  # type: ignore[method-assign]
    DataLoader.__iter__ = part  # type: ignore[method-assign, assignment]
    hook = register_module_forward_pre_hook(called)


def main() -> None:
    """Runs the script that the arguments name."""
    del sys.argv[0]
    if not sys.argv:
        sys.exit("usage: python -m windlass SCRIPT [ARGUMENT]...")
    if not is_alone():
        _share()
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")


main()
