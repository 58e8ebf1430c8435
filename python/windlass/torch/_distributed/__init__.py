"""The `torch.distributed` backend "windlass", which runs a script's process groups on the servers."""

import functools
import inspect
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.distributed import Store

from ..._errors import refused
from ..._runtime._launcher import is_alone, launcher, worker_settings, world_size
from ..._runtime._torchrun import is_inside_torchrun
from ..._session import session
from .. import _patches
from .._drivers._automatic import Automatic
from .._drivers._joined import Joined
from .._islands import _group
from .._patches import Function
from ._backend import DEVICE_TYPES, NAME, ProcessGroup
from ._local import LocalTrainer
from ._rank import Rank
from ._synchronous import SynchronousTrainer

# Older versions free a Python `Work` while C++ still waits for it, so that DDP hangs.
_OLDEST_TORCH = "2.7"
# PyTorch's default for gloo.
_TIMEOUT = timedelta(minutes=30)


def install() -> None:
    """Registers the backend."""
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=list(DEVICE_TYPES))
    _patches.INIT_PROCESS_GROUP.install(functools.partial(_init_process_group, None))
    _patches.NEW_GROUP.install(_new_group)


def substitute_backends(prepare: Callable[[], None]) -> None:
    """Makes this backend replace whichever a script asks for. `prepare` is called before the group opens."""
    _patches.INIT_PROCESS_GROUP.undo()
    _patches.INIT_PROCESS_GROUP.install(functools.partial(_init_process_group, prepare))


def _init_process_group(prepare: Callable[[], None] | None, init: Function, *args: Any, **kwargs: Any) -> Any:
    given = inspect.signature(init).bind(*args, **kwargs).arguments
    # A group of one process among several workers is that worker's own business.
    substitutes = prepare is not None and not (given.get("world_size") == 1 and world_size() > 1)
    if dist.is_initialized() or not (substitutes or str(given.get("backend")).lower() == NAME):
        return init(*args, **kwargs)
    if not is_alone() and worker_settings()["is_site"]:
        return _open_at_site(init, given)
    if torch.__version__ < _OLDEST_TORCH:
        raise refused(
            f'the backend "{NAME}" requires PyTorch {_OLDEST_TORCH} or later, not {torch.__version__}',
            hint="upgrade PyTorch, or start the script with torchrun",
        )
    if prepare is not None:
        prepare()
    timeout = given.get("timeout") or _TIMEOUT
    link = _become_rank(given.get("rank", -1), given.get("world_size", -1), timeout).link
    return init(NAME, timeout=timeout, world_size=link.size, rank=link.rank, store=_STORE)


def _open_at_site(init: Function, given: dict[str, Any]) -> Any:
    """A site never sees the others, so its group has only its own processes, which train as an island."""
    if not isinstance(session.driver, Joined):
        session.activate(Automatic)
    _group.is_implied |= session.latest is None
    # As in other runs, a script that asks for NCCL also works on the CPU.
    backend = "cpu:gloo,cuda:nccl" if torch.cuda.is_available() and dist.is_nccl_available() else "gloo"
    if is_inside_torchrun():
        return init(**given | {"backend": backend})
    if (size := given.get("world_size", -1)) not in (-1, 1):
        raise refused(
            f"init_process_group() got world_size={size}, but this site has one process",
            hint=f"read it from WORLD_SIZE as under torchrun, or pass `--nproc-per-worker {size}`",
        )
    return init(backend, timeout=given.get("timeout"), world_size=1, rank=0, store=dist.HashStore())


def _become_rank(rank: int, size: int, timeout: timedelta) -> Rank:
    """Joins the run, unless the script has done so before. `rank` and `size` are the script's, or -1."""
    if (link := launcher()) is None:
        raise refused(
            'the backend "windlass" requires the launcher', hint="start the script with `windlass train`"
        )
    if rank not in (-1, link.rank) or size not in (-1, link.size):
        raise refused(
            f"init_process_group() got rank={rank} and world_size={size}, but this is worker {link.rank} of "
            f"{link.size}",
            hint="read them from RANK and WORLD_SIZE as under torchrun, or omit them",
        )
    kind = SynchronousTrainer if link.mode == "sync" and not link.takes_local_steps else LocalTrainer
    return session.driver if isinstance(session.driver, Rank) else session.activate(kind, link, timeout)


def _new_group(
    create: Function, size: int, rank: int, ranks: Any, backend: str, *args: Any, **kwargs: Any
) -> Any:
    if isinstance(dist.group.WORLD, ProcessGroup):
        backend = dist.Backend(NAME)
        # A group that is bound to a GPU would be asked for its NCCL communicator.
        kwargs.pop("device_id", None)
    elif _group.is_implied and dist.is_initialized() and (backend == NAME or _group.size() == 1):
        backend = dist.get_backend()
    group, store = create(size, rank, ranks, backend, *args, **kwargs)
    if isinstance(group, ProcessGroup):
        group.is_registered = True
    return group, store


def _create(options: Any, _: Any) -> ProcessGroup:
    if not isinstance(session.driver, Rank):
        hint = "start the script with `windlass train`" if is_alone() else "import windlass.torch first"
        raise refused(f'the default process group does not use the backend "{NAME}"', hint=hint)
    ranks = list(options.global_ranks_in_group)
    return ProcessGroup(session.driver.link, options.group_id, ranks, options.timeout.total_seconds())


class _Store(Store):
    """A stand-in for torchrun's key-value store, which the backend does not need."""

    def _unsupported(self, *_: Any, **__: Any) -> NoReturn:
        raise NotImplementedError(
            f'the backend "{NAME}" has no Store\nhint: exchange values with broadcast_object_list()'
        )

    set = get = add = wait = check = compare_set = delete_key = num_keys = _unsupported


# PyTorch keeps only the C++ part of a store alive.
_STORE = _Store()
