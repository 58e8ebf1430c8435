"""Moves tensors between the processes of an island, through the script's default process group."""

import operator
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from ..._errors import refused
from ..._runtime._launcher import processes_per_worker
from ..._state._devices import is_dtensor
from .. import _buckets, _compat
from .._model._replica import local_part
from .._transfer import upload

T = TypeVar("T")

_SHARD = "windlass.shard"

# Whether a site runs a script for torchrun or a trainer as an island, even if it has only one process.
is_implied = False


def is_island() -> bool:
    """Whether the script has opened a process group of this worker's processes, or is treated like that."""
    return is_implied or size() > 1 or _is_open() and processes_per_worker() is not None


def _is_open() -> bool:
    return dist.is_available() and dist.is_initialized()


def size() -> int:
    """Returns the number of processes. A single one needs no process group."""
    return dist.get_world_size() if _is_open() else 1


def index() -> int:
    """Returns this process's number."""
    return dist.get_rank() if _is_open() else 0


def all_objects(own: T) -> list[T]:
    """Returns this object of every process."""
    objects = [own] * size()
    if size() > 1:
        dist.all_gather_object(objects, own)
    return objects


def whole(tensor: Any) -> Tensor:
    """Returns all of a tensor, on its device. For a DTensor, this is a collective call."""
    result: Tensor = tensor.detach()
    if is_dtensor(tensor):
        result = tensor.detach().to(tensor.device_mesh.device_type).full_tensor().to(tensor.device)
    return result


def assign(target: Any, source: Tensor | None) -> None:
    """Gives a tensor in all processes the contents that the leader passes."""
    device = device_for(target)
    is_in_place = not is_dtensor(target) and target.is_contiguous() and target.device == device
    buffer = target.data if is_in_place else torch.empty(target.shape, dtype=target.dtype, device=device)
    if source is not None and source.is_cpu:
        upload([buffer], [source])
    elif source is not None:
        buffer.copy_(source)
    if is_dtensor(target):
        buffer = _dtensors().distribute_tensor(buffer, target.device_mesh, target.placements).to_local()
    elif size() > 1:
        dist.broadcast(buffer, 0)
    if not is_in_place:
        local_part(target.detach()).data.copy_(buffer)


def leaders(tensor: Tensor) -> Tensor:
    """Returns the leader's version of a tensor that is not sharded, and may overwrite this one with it."""
    buffer = tensor.data.to(device_for(tensor)).contiguous()
    if size() > 1:
        dist.broadcast(buffer, 0)
    return buffer


def broadcast_each(tensors: Sequence[Tensor]) -> None:
    """Gives tensors that are not sharded the leader's contents, in buckets."""
    if size() == 1 or not tensors:
        return
    contents = list(map(_buckets.data_of, tensors))
    if "cpu" in dist.get_backend_config() or not any(map(operator.attrgetter("is_cpu"), contents)):
        return _compat.broadcast_coalesced(contents, _buckets.DEVICE_BYTES)
    for tensor in contents:
        tensor.copy_(leaders(tensor))


def device_for(tensor: Tensor) -> torch.device:
    """Returns the device on which a tensor is sent. NCCL can send only tensors that are on a GPU."""
    needs_gpu = tensor.is_cpu and _is_open() and "cpu" not in dist.get_backend_config()
    return torch.device(dist.get_backend_config().partition(":")[0]) if needs_gpu else tensor.device


def to_shards(tree: Any, meshes: list[Any]) -> Any:
    """Replaces each DTensor in a `state_dict` with this process's shard, and with how to rebuild it."""
    if is_dtensor(tree):
        if tree.device_mesh not in meshes:
            raise TypeError("a DTensor has another device mesh than the model")
        dimensions = [getattr(placement, "dim", None) for placement in tree.placements]
        layout = (
            dist.get_world_size(),
            meshes.index(tree.device_mesh),
            dimensions,
            tuple(tree.shape),
            tree.stride(),
        )
        # This adds up any partial sums.
        return {_SHARD: (tree.detach().redistribute(placements=_placements(dimensions)).to_local(), *layout)}
    return _map(to_shards, tree, meshes)


def from_shards(tree: Any, meshes: list[Any]) -> Any:
    """Undoes `to_shards`."""
    if isinstance(tree, dict) and _SHARD in tree:
        shard, processes, mesh, dimensions, shape, stride = tree[_SHARD]
        if processes != dist.get_world_size() or mesh >= len(meshes):
            raise sharded_differently(processes)
        return _dtensors().DTensor.from_local(
            shard, meshes[mesh], _placements(dimensions), shape=torch.Size(shape), stride=stride
        )
    return _map(from_shards, tree, meshes)


def sharded_differently(shards: int) -> Exception:
    """Returns the error for saved state that this island cannot load."""
    return refused(
        f"the saved state has {shards} shards per worker, but the script now shards its model differently",
        hint="resume with the same script and `--nproc-per-worker`, or start a new run with `--init-from`",
    )


def _map(function: Any, tree: Any, meshes: list[Any]) -> Any:
    if type(tree) in (dict, OrderedDict):
        return {key: function(value, meshes) for key, value in tree.items()}
    return type(tree)(function(item, meshes) for item in tree) if type(tree) in (list, tuple) else tree


def _placements(dimensions: list[int | None]) -> list[Any]:
    return [_dtensors().Replicate() if dim is None else _dtensors().Shard(dim) for dim in dimensions]


def _dtensors() -> Any:
    import torch.distributed.tensor

    return torch.distributed.tensor
