"""Every attribute of PyTorch that Windlass replaces. A patch only forwards its calls to a handler."""

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import BatchSampler, DataLoader

from .._runtime._replace import replaced
from . import _compat, _graphs

Function = Callable[..., Any]


class Patch:
    """The replacement of a function or a method with a call of `handler(original, *args, **kwargs)`."""

    def __init__(self, owner: Any, name: str, decorate: Function = lambda function: function) -> None:
        self.owner, self.name, self._decorate = owner, name, decorate
        self._handler: Function | None = None
        self._replacement: Any = None

    @property
    def is_installed(self) -> bool:
        """Whether calls are being forwarded."""
        return self._handler is not None

    def install(self, handler: Function) -> None:
        """Starts forwarding calls."""
        assert self._handler is None, f"{self.name} is already patched"
        self._handler = handler
        if self._replacement is not None:
            return
        self._original = original = _allocate if self.name == "__new__" else getattr(self.owner, self.name)

        @functools.wraps(original)
        def forward(*args: Any, **kwargs: Any) -> Any:
            if self._handler is None:
                return original(*args, **kwargs)
            return self._handler(original, *args, **kwargs)

        self._replacement = self._decorate(forward)
        self._replace(original, self._replacement)

    def undo(self) -> None:
        """Stops forwarding calls. If another library has wrapped the replacement, both stay in place."""
        self._handler = None
        if getattr(self.owner, self.name) is self._replacement:
            self._replace(self._replacement, self._original)
            self._replacement = None

    def _replace(self, old: Function, new: Function) -> None:
        setattr(self.owner, self.name, new)


class _ImportedPatch(Patch):
    """A patch that also replaces a function in the modules that have imported it by name."""

    def _replace(self, old: Function, new: Function) -> None:
        for module in list(sys.modules.values()):
            if isinstance(module, ModuleType) and vars(module).get(self.name) is old:
                vars(module)[self.name] = new


def _allocate(cls: type, *_: Any, **__: Any) -> Any:
    """Stands in for `object.__new__`, which rejects arguments once a class has had another `__new__`."""
    return object.__new__(cls)


# `__new__` is the only method that all subclasses and all copies go through.
CREATION = [Patch(kind, "__new__") for kind in (Optimizer, LRScheduler, torch.amp.GradScaler, DataLoader)]
# PyTorch has no hook for the end of a backward pass, and hooks on a module would be saved with it.
BACKWARD = Patch(torch.autograd, "backward", torch.compiler.disable)
OPTIMIZER_READY = Patch(*_compat.OPTIMIZER_READY)
LOAD_STATE_DICT = Patch(nn.Module, "load_state_dict")
# A global forward hook sees no keyword arguments, and makes torch.compile warn.
# Each of these is installed for only a few steps.
MODULE_CALL, NEXT_MODULE_CALL = Patch(nn.Module, "__call__"), Patch(nn.Module, "__call__")
LOADER_LENGTH = Patch(DataLoader, "__len__")
LOADER_ITER = Patch(DataLoader, "__iter__")
LOADER_NEXT = Patch(_compat.LoaderIterator, "__next__")
LOADER_NEXT_INDICES = Patch(*_compat.NEXT_INDICES)
BATCH_SAMPLER_ITER = Patch(BatchSampler, "__iter__")
LOADER_PROCESSES = Patch(*_compat.START_PROCESSES)
SCALER_SCALE = Patch(torch.amp.GradScaler, "scale")
SCALER_STEP = Patch(torch.amp.GradScaler, "step")
# Scripts often import clip_grad_norm_ by name, so the function that it calls is replaced.
TOTAL_NORM = [Patch(*_compat.TOTAL_NORM), Patch(nn.utils, "get_total_norm")]
INIT_PROCESS_GROUP = _ImportedPatch(torch.distributed, "init_process_group")
DESTROY_PROCESS_GROUP = _ImportedPatch(torch.distributed, "destroy_process_group")
# Every way to create a subgroup, including device meshes, ends in this function.
NEW_GROUP = Patch(*_compat.NEW_GROUP)
DDP_INIT = Patch(DistributedDataParallel, "__init__")
DDP_FORWARD = Patch(*_compat.DDP_PRE_FORWARD, torch.compiler.disable)
DDP_COMM_HOOK = Patch(DistributedDataParallel, "register_comm_hook")
JOIN_NOTICE = Patch(Join, "notify_join_context", staticmethod)


@contextlib.contextmanager
def watching_gradients(on_read: Callable[[torch.Tensor], None]) -> Iterator[None]:
    """Within the block, calls back with each parameter whose `grad` is read from Python."""
    owner: Any = nn.Parameter
    original = owner.grad

    def read(parameter: torch.Tensor) -> Any:
        on_read(parameter)
        return original.__get__(parameter)

    owner.grad = property(read, original.__set__, original.__delete__)
    try:
        yield
    finally:
        del owner.grad


def replaced_step(
    optimizer: Optimizer, step: Callable[[Any], Any]
) -> contextlib.AbstractContextManager[None]:
    """Within the block, one optimizer calls `step(closure)` instead of stepping."""

    def checked_step(closure: Any) -> Any:
        if _graphs.is_capturing():
            raise _graphs.lost_replays("optimizer.step()")
        return step(closure)

    return replaced(optimizer, **_compat.step_attributes(optimizer, checked_step))
