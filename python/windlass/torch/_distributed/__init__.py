"""The `torch.distributed` backend "windlass", which runs a script's process groups on the servers."""

import functools
import inspect
import sys
from collections.abc import Callable
from datetime import timedelta
from types import ModuleType
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store
from torch.distributed import distributed_c10d

from ..._errors import refused
from ..._launcher import is_alone, world_size
from . import _job
from ._backend import NAME, ProcessGroup

# Older versions free a Python `Work` while C++ still waits for it, so that DDP hangs.
_OLDEST_TORCH = "2.7"
# PyTorch's default for gloo.
_TIMEOUT = timedelta(minutes=30)

# Called before a process group opens. If it is set, this backend replaces whichever a script asks for.
before_substituting: Callable[[], None] | None = None


def install() -> None:
    """Registers the backend."""
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu", "cuda"])
    original, replacement = dist.init_process_group, _wrap_init(dist.init_process_group)
    # Some modules have imported the function by name, such as that of device meshes.
    for module in list(sys.modules.values()):
        if isinstance(module, ModuleType) and vars(module).get("init_process_group") is original:
            vars(module)["init_process_group"] = replacement
    # Every way to create a subgroup, including device meshes, ends in this function.
    distributed_c10d._new_process_group_helper = _wrap_new_group(distributed_c10d._new_process_group_helper)


def _wrap_init(init: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(init)
    def init_process_group(*args: Any, **kwargs: Any) -> None:
        given = inspect.signature(init).bind(*args, **kwargs).arguments
        if dist.is_initialized() or not _applies(given):
            return init(*args, **kwargs)
        if torch.__version__ < _OLDEST_TORCH:
            raise refused(
                f'the backend "{NAME}" requires PyTorch {_OLDEST_TORCH} or later, not {torch.__version__}',
                hint="upgrade PyTorch, or start the script with torchrun",
            )
        if before_substituting is not None:
            before_substituting()
        timeout = given.get("timeout") or _TIMEOUT
        link = _job.open_job(given.get("rank", -1), given.get("world_size", -1), timeout).link
        init(NAME, timeout=timeout, world_size=link.size, rank=link.rank, store=_STORE)

    return init_process_group


def _applies(given: dict[str, Any]) -> bool:
    if str(given.get("backend")).lower() == NAME:
        return True
    # A group of one process among several workers is that worker's own business.
    return before_substituting is not None and not (given.get("world_size") == 1 and world_size() > 1)


def _wrap_new_group(create: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(create)
    def new_group(size: int, rank: int, ranks: list[int], backend: str, *args: Any, **kwargs: Any) -> Any:
        if isinstance(dist.group.WORLD, ProcessGroup):
            backend = dist.Backend(NAME)
            # A group that is bound to a GPU would be asked for its NCCL communicator.
            kwargs.pop("device_id", None)
        return create(size, rank, ranks, backend, *args, **kwargs)

    return new_group


def _create(options: Any, _: Any) -> ProcessGroup:
    if (job := _job.current()) is None:
        hint = "start the script with `windlass train`" if is_alone() else "import windlass.torch first"
        raise refused(f'the default process group does not use the backend "{NAME}"', hint=hint)
    ranks = list(options.global_ranks_in_group)
    return ProcessGroup(job.link, options.group_id, ranks, options.timeout.total_seconds())


class _Store(Store):
    """Stands in for torchrun's key-value store, which the backend does not need."""

    def _unsupported(self, *_: Any, **__: Any) -> NoReturn:
        raise NotImplementedError(
            f'the backend "{NAME}" has no Store\nhint: exchange values with broadcast_object_list()'
        )

    set = get = add = wait = check = compare_set = delete_key = num_keys = _unsupported


# PyTorch keeps only the C++ part of a store alive.
_STORE = _Store()
