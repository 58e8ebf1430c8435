"""Implements PyTorch's process group interface."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, NoReturn

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from ..._windlass import Group, Residuals
from .. import _graphs
from .._codecs import OnDevice, part_of
from .._exchange._routes import EncodedBucket
from .._model._replica import dtype_name
from .._transfer import Filling, Handover
from .._uncompiled import uncompiled_methods
from ._checkpoints import is_saving_thread
from ._collectives import Call, Reduction, op_name
from ._link import WORLD, Link
from ._memory import Bytes, Staging, describe, prepared, read, read_each, writing
from ._messages import Route
from ._sparse import can_sum_sparse, sum_sparse
from ._work import Waits, Work

NAME = "windlass"
DEVICE_TYPES = ("cpu", "cuda")

Tensors = Tensor | Sequence[Tensor]
# One collective on one set of tensors: its description, and what runs in the background.
Job = tuple[str, Callable[[Call], None]]


def _unsupported(name: str) -> Callable[..., NoReturn]:
    def method(*_: Any, **__: Any) -> NoReturn:
        raise NotImplementedError(f'the backend "{NAME}" does not support {name}')

    return method


class _Features:
    """The answers to what PyTorch asks of a group's backend before it uses an optional feature."""

    supports_coalescing = supports_splitting = _supports_time_estimate = False

    def name(self) -> str:
        return NAME

    def supports_tensor_alloc(self, _: torch.device) -> bool:
        return False


@uncompiled_methods
class ProcessGroup(dist.ProcessGroup):
    """A process group over the servers.

    Every call returns at once, and runs on the group's thread. Options are read before it returns.
    """

    def __init__(self, link: Link, name: str, ranks: list[int], timeout: float) -> None:
        self._link, self._name, self._timeout = link, name, timeout
        # PyTorch passes no ranks for the default group.
        self._channel = link.channel(f"group {name}", ranks) if ranks else link.world
        self._route_name, self._ranks = name if ranks else WORLD, ranks or list(range(link.size))
        self._routes: dict[tuple[int, int], Route] = {}
        self._staging = Staging(lambda: link.client)
        # Whether PyTorch has finished creating the group.
        self.is_registered = False
        super().__init__(self._ranks.index(link.rank), len(self._ranks))  # type: ignore[call-arg]

    def getBackendName(self) -> str:  # noqa: N802, PyTorch's name
        return NAME

    def _get_backend(self, device: torch.device) -> Any:
        return _Features()

    @property
    def _device_types(self) -> list[torch.device]:
        # PyTorch 2.16 attaches its flight recorder to a new group that has devices, which fails for a
        # group without a C++ backend.
        return [torch.device(kind) for kind in DEVICE_TYPES] if self.is_registered else []

    @property
    def group_name(self) -> Any:
        return self._name

    def set_timeout(self, timeout: Any) -> None:
        self._timeout = timeout.total_seconds()

    def _start(self, jobs: Sequence[Job], outputs: list[Tensor], inputs: list[Tensor], opts: Any) -> Work:
        if _graphs.is_capturing():
            raise _graphs.lost_replays(jobs[0][0] if jobs else "a collective call")
        # The inputs are downloaded only in their turn, because an earlier call may still write to them.
        link, handover = self._link, Handover(outputs + inputs)

        def run(group: Group) -> None:
            for name, job in jobs:
                handover.run(job, Call(group, link.rank, self._ranks, f"calling {name}"))

        if is_saving_thread():
            channel, waits = link.channel(f"saves of {self._route_name}", self._ranks), Waits(lambda _: None)
        else:
            channel, waits = self._channel, link.waits
            link.on_call()
            if len(self._ranks) > 1:
                link.isolation.on_collective(outputs + inputs)
        # An unset timeout is negative.
        timeout = opts.timeout.total_seconds() if hasattr(opts, "timeout") else 0
        task = channel.submit(run, timeout if timeout > 0 else self._timeout)
        return Work(task, outputs, jobs[0][0] if jobs else "an empty call", waits)

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:  # type: ignore[override]
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        if can_sum_sparse(tensors) and op_name(_op(opts)) == "SUM":
            (tensor,) = tensors
            name = f"all_reduce(SUM) on a sparse tensor of {describe(tensor)}"
            return self._start([(name, lambda call: sum_sparse(call, tensor))], [tensor], [], opts)
        return self._reduce("all_reduce", tensors, opts, None)

    def reduce(self, tensors: Tensors, opts: Any) -> Work:  # type: ignore[override]
        return self._reduce("reduce", tensors, opts, self._ranks[opts.rootRank])

    def _reduce(self, call: str, tensors: Tensors, opts: Any, root: int | None) -> Work:
        op, outputs = _op(opts), prepared(call, tensors)

        def job(tensor: Tensor) -> Job:
            reduction = Reduction.of(call, op, tensor.dtype)

            def run(call: Call) -> None:
                if root not in (None, call.rank):
                    return call.reduce(read(tensor), reduction, root)
                with self._staging.updating(tensor) as data:
                    call.reduce(data, reduction, root)

            to = "" if root is None else f" to rank {root}"
            return f"{call}({op_name(op)}) on {describe(tensor)}{to}", run

        return self._start([job(tensor) for tensor in outputs], outputs, [], opts)

    def broadcast(self, tensors: Tensors, opts: Any) -> Work:  # type: ignore[override]
        (tensor,), root = prepared("broadcast", tensors), self._ranks[getattr(opts, "rootRank", opts)]

        def run(call: Call) -> None:
            if call.rank == root:
                return call.broadcast(read(tensor), root)
            with writing(tensor) as (data,):
                call.broadcast(data, root)

        return self._start([(f"broadcast of {describe(tensor)} from rank {root}", run)], [tensor], [], opts)

    def allgather(self, outputs: Sequence[Any], inputs: Tensors, opts: Any = None) -> Work:
        (tensor,), parts = prepared("all_gather", inputs), prepared("all_gather", _only_list(outputs))
        self._check_parts("all_gather", parts, tensor, may_differ=True)
        name = f"all_gather of {_describe_parts(parts)}"
        return self._start([(name, lambda call: _gather(call, parts, tensor, None))], parts, [tensor], opts)

    def gather(self, outputs: Sequence[Any], inputs: Tensors, opts: Any) -> Work:  # type: ignore[override]
        (tensor,), root = prepared("gather", inputs), self._ranks[opts.rootRank]
        parts = prepared("gather", _only_list(outputs)) if root == self._link.rank else []
        if root == self._link.rank:
            self._check_parts("gather", parts, tensor)
        name = f"gather of {describe(tensor)} to rank {root}"
        return self._start([(name, lambda call: _gather(call, parts, tensor, root))], parts, [tensor], opts)

    def gather_single(self, output: Tensor, tensor: Tensor, opts: Any) -> Work:
        is_root = opts.rootRank == self.rank()
        if is_root:
            self._check_whole("gather", output, tensor)
        return self.gather(
            [output.view(self.size(), tensor.numel()).unbind()] if is_root else [], tensor, opts
        )

    def scatter(self, outputs: Tensors, inputs: Sequence[Any], opts: Any) -> Work:  # type: ignore[override]
        (tensor,), root = prepared("scatter", outputs), self._ranks[opts.rootRank]
        parts = prepared("scatter", _only_list(inputs)) if root == self._link.rank else []
        if root == self._link.rank:
            self._check_parts("scatter", parts, tensor)

        def run(call: Call) -> None:
            with writing(tensor) as (out,):
                call.scatter(out, read_each(parts), root)

        return self._start([(f"scatter of {describe(tensor)} from rank {root}", run)], [tensor], parts, opts)

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        def job(whole: Tensor, tensor: Tensor) -> Job:
            self._check_whole("all_gather", whole, tensor)

            def run(call: Call) -> None:
                with writing(whole) as (out,):
                    call.gather(self._split(out), read(tensor))

            return f"all_gather of {describe(tensor)}", run

        wholes, tensors = prepared("all_gather", outputs), prepared("all_gather", inputs)
        return self._start([job(*pair) for pair in zip(wholes, tensors, strict=True)], wholes, tensors, opts)

    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Any], opts: Any = None) -> Work:  # type: ignore[override]
        (tensor,), parts = prepared("reduce_scatter", outputs), prepared("reduce_scatter", _only_list(inputs))
        self._check_parts("reduce_scatter", parts, tensor, may_differ=True)
        job = _reduce_scatter(tensor, _describe_parts(parts), lambda: read_each(parts), _op(opts))
        return self._start([job], [tensor], parts, opts)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        def job(tensor: Tensor, whole: Tensor) -> Job:
            self._check_whole("reduce_scatter", whole, tensor)
            return _reduce_scatter(tensor, describe(tensor), lambda: self._split(read(whole)), _op(opts))

        tensors, wholes = prepared("reduce_scatter", outputs), prepared("reduce_scatter", inputs)
        return self._start([job(*pair) for pair in zip(tensors, wholes, strict=True)], tensors, wholes, opts)

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        received, sent = prepared("all_to_all", outputs), prepared("all_to_all", inputs)
        return self._start([self._all_to_all(received, sent)], received, sent, opts)

    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, output_rows: list[int], input_rows: list[int], opts: Any = None
    ) -> Work:
        output, tensor = prepared("all_to_all", [output, tensor])
        job = self._all_to_all(self._split_rows(output, output_rows), self._split_rows(tensor, input_rows))
        return self._start([job], [output], [tensor], opts)

    def _all_to_all(self, received: Sequence[Tensor], sent: Sequence[Tensor]) -> Job:
        if not len(received) == len(sent) == self.size():
            raise RuntimeError(
                f"all_to_all needs {self.size()} inputs and outputs, but got {len(sent)} and {len(received)}"
            )

        def run(call: Call) -> None:
            with writing(*received) as outputs:
                call.all_to_all(outputs, read_each(sent))

        return f"all_to_all of {dtype_name(sent[0].dtype)} elements", run

    def barrier(self, opts: Any = None) -> Work:
        return self._start([("barrier", Call.barrier)], [], [], opts)

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """Blocks, unlike the other calls. The timeout of any barrier names the missing ranks."""
        self.barrier(timeout and SimpleNamespace(timeout=timeout)).wait()

    def send(self, tensors: Tensors, peer: int, tag: int = 0) -> Work:
        (tensor,), route = prepared("send", tensors), self._route(self._link.rank, self._ranks[peer])
        name = f"send to rank {self._ranks[peer]}"
        return Work(route.send(tensor, tag, self._timeout), [tensor], name, self._link.waits)

    def recv(self, tensors: Tensors, peer: int, tag: int = 0) -> Work:
        (tensor,), route = prepared("recv", tensors), self._route(self._ranks[peer], self._link.rank)
        name = f"recv from rank {self._ranks[peer]}"
        return Work(route.receive(tensor, tag, self._timeout), [tensor], name, self._link.waits)

    def average_gradients(self, bucket: Tensor, sizes: list[int], residuals: Residuals) -> Future[None]:
        """Averages concatenated gradients of these sizes in place, through the run's codecs."""
        (tensor,) = prepared("compressed gradients", bucket)
        self._link.on_call()
        self._link.isolation.has_exchanged |= len(self._ranks) > 1
        activity, handover = f"averaging a DDP bucket of {describe(tensor)}", Handover([tensor])

        def run(group: Group) -> None:
            if tensor.is_cpu:
                flat = tensor.float()
                group.average((read(flat).view(np.float32), sizes), residuals, None, activity)
                tensor.copy_(flat)
                return
            encoded = EncodedBucket(self._link.client.reduce_codecs("float32"), sizes)
            carried = residuals.carried(sizes) if encoded.push.has_residual else None
            sent, residual = encoded.push.encode(
                tensor, part_of(carried, slice(0, len(tensor)), tensor.device)
            )
            with self._staging.lend(encoded.sizes, tensor) as (host, mean):
                Filling([(host, sent)]).wait()
                new = None if residual is None else OnDevice({0: residual})
                group.average(encoded.lend(host, mean), residuals, new, activity)
                self._staging.after_exchange()
                tensor.copy_(encoded.mean(host, mean, tensor.device))

        return self._channel.submit(lambda group: handover.run(run, group), self._timeout)

    def _route(self, source: int, destination: int) -> Route:
        if source == destination:
            raise ValueError(f"rank {source} cannot send a message to itself")
        if _graphs.is_capturing():
            raise _graphs.lost_replays("a send or a recv")
        self._link.isolation.has_exchanged = True
        if (source, destination) not in self._routes:
            self._routes[source, destination] = Route(self._link, self._route_name, source, destination)
        return self._routes[source, destination]

    def _split(self, whole: Bytes) -> list[Bytes]:
        return np.split(whole, self.size())

    def _split_rows(self, whole: Tensor, rows: Sequence[int]) -> Sequence[Tensor]:
        if not len(rows) and len(whole) % self.size():
            raise RuntimeError(f"all_to_all cannot split {len(whole)} rows evenly among {self.size()} ranks")
        return whole.split_with_sizes(list(map(int, rows)) or [len(whole) // self.size()] * self.size())

    def _check_whole(self, call: str, whole: Tensor, part: Tensor) -> None:
        if (whole.dtype, whole.numel()) != (part.dtype, part.numel() * self.size()):
            raise RuntimeError(
                f"{call} needs {self.size()} times {describe(part)} for all ranks, but got {describe(whole)}"
            )

    def _check_parts(self, call: str, parts: list[Tensor], own: Tensor, may_differ: bool = False) -> None:
        if len(parts) != self.size():
            raise RuntimeError(f"{call} needs a list of {self.size()} tensors, but got {len(parts)}")
        for rank, part in enumerate(parts):
            is_sized = part.numel() == own.numel() or may_differ and rank != self.rank()
            if part.dtype != own.dtype or not is_sized:
                raise RuntimeError(f"{call} needs {describe(own)} for rank {rank}, but got {describe(part)}")

    allreduce_coalesced = allreduce
    # PyTorch 2.13 has renamed these methods.
    all_gather_single = _allgather_base = all_gather_single_coalesced  # type: ignore[assignment]
    allgather_into_tensor_coalesced = all_gather_single_coalesced  # type: ignore[assignment]
    reduce_scatter_single = _reduce_scatter_base = reduce_scatter_single_coalesced  # type: ignore[assignment]
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced  # type: ignore[assignment]
    alltoall_base = all_to_all_single  # type: ignore[assignment]

    allgather_coalesced = _unsupported("all_gather_coalesced")
    recv_anysource = _unsupported("recv without a source rank")
    split_group = _unsupported("split_group")


def _op(opts: Any) -> Any:
    return dist.ReduceOp.SUM if opts is None else getattr(opts, "reduceOp", opts)


def _only_list(lists: Sequence[Any]) -> Sequence[Tensor]:
    """PyTorch wraps a list of parts in another list, which once had an entry for each GPU."""
    return lists if not lists or isinstance(lists[0], Tensor) else lists[0]


def _gather(call: Call, parts: list[Tensor], tensor: Tensor, root: int | None) -> None:
    with writing(*parts) as outputs:
        call.gather(outputs, read(tensor), root)


def _describe_parts(parts: list[Tensor]) -> str:
    is_even = all(part.numel() == parts[0].numel() for part in parts)
    return describe(parts[0]) if is_even else "parts of different sizes"


def _reduce_scatter(tensor: Tensor, sizes: str, read_parts: Callable[[], list[Bytes]], op: Any) -> Job:
    reduction = Reduction.of("reduce_scatter", op, tensor.dtype)

    def run(call: Call) -> None:
        with writing(tensor) as (out,):
            call.reduce_scatter(out, read_parts(), reduction)

    return f"reduce_scatter({op_name(op)}) of {sizes} per rank", run
