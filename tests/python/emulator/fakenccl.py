"""The backend "nccl" for emulated GPUs. It runs on gloo, rejects CPU tensors, and counts no host copies."""

import collections
import ctypes
import types

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _create_work_from_future
from torch.distributed import distributed_c10d

# The collectives of this process, by name.
calls = collections.Counter()


def _on_host(value, allows_cpu):
    if isinstance(value, list):
        return [_on_host(item, allows_cpu) for item in value]
    if not isinstance(value, torch.Tensor) or value.is_cpu and allows_cpu:
        return value
    if value.is_cpu:
        raise RuntimeError("No backend type associated with device type cpu")
    if not value.is_contiguous():
        raise ValueError("Tensors must be contiguous")
    if not value.numel():
        return torch.empty_like(value, device="cpu")
    memory = (ctypes.c_char * value.nbytes).from_address(value.data_ptr())
    return torch.frombuffer(memory, dtype=value.dtype).view(value.shape)


def _collective(name, is_coalesced=False):
    def call(group, *args, opts=None):
        calls[name] += 1
        host = _on_host(
            list(args), allows_cpu="gloo" in distributed_c10d._world.pg_backend_config.get(group, "")
        )
        for each in [(o, i, *host[2:]) for o, i in zip(*host[:2], strict=True)] if is_coalesced else [host]:
            if name in ("_allgather_base", "_reduce_scatter_base"):
                # Unlike gloo, NCCL ignores the shapes.
                each = (each[0].view(-1), each[1].view(-1), *each[2:])
            getattr(group.gloo, name)(*each).wait()
        future = torch.futures.Future()
        future.set_result(args[0] if args and isinstance(args[0], list | torch.Tensor) else [])
        return _create_work_from_future(future)

    return torch._disable_dynamo(call)


class ProcessGroupNCCL(dist.ProcessGroup):
    Options = types.SimpleNamespace
    supports_coalescing = supports_splitting = False

    def __init__(self, store, rank, size, options):
        super().__init__(rank, size)
        self.gloo, self.options = dist.ProcessGroupGloo(store, rank, size), options

    def getBackendName(self):
        return "nccl"

    def _get_backend(self, device):
        return self

    def _set_sequence_number_for_group(self):
        pass

    group_name = property(lambda self: self.options.group_name)
    _device_types = [torch.device("cuda")]
    allreduce, broadcast, barrier = map(_collective, ("allreduce", "broadcast", "barrier"))
    allgather, gather, scatter, reduce = map(_collective, ("allgather", "gather", "scatter", "reduce"))
    reduce_scatter = _collective("reduce_scatter")
    all_to_all_single = alltoall_base = _collective("alltoall_base")
    all_gather_single = _allgather_base = _collective("_allgather_base")
    reduce_scatter_single = _reduce_scatter_base = _collective("_reduce_scatter_base")
    all_gather_single_coalesced = allgather_into_tensor_coalesced = _collective("_allgather_base", True)


def install():
    distributed_c10d.ProcessGroupNCCL = dist.ProcessGroupNCCL = ProcessGroupNCCL
    distributed_c10d._NCCL_AVAILABLE = True
