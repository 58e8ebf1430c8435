"""Implements PyTorch's process group interface."""

import contextlib
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, NoReturn

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from ..._windlass import Group, Residuals
from ._collectives import Call, Reduction, op_name
from ._link import WORLD, Link
from ._memory import Bytes, describe, prepared, read, writing
from ._messages import Route
from ._work import Work

NAME = "windlass"

Tensors = Tensor | Sequence[Tensor]
# One collective on one set of tensors: its description, and what runs in the background.
Job = tuple[str, Callable[[Call], None]]


def _unsupported(name: str) -> Callable[..., NoReturn]:
    def method(*_: Any, **__: Any) -> NoReturn:
        raise NotImplementedError(f'the backend "{NAME}" does not support {name}')

    return method


class _Features:
    """Answers what PyTorch asks of a group's backend before it uses an optional feature."""

    supports_coalescing = supports_splitting = _supports_time_estimate = False

    def name(self) -> str:
        return NAME

    def supports_tensor_alloc(self, _: torch.device) -> bool:
        return False


class ProcessGroup(dist.ProcessGroup):
    """Every call returns at once, and runs on the group's thread. Options are read before it returns."""

    def __init__(self, link: Link, name: str, ranks: list[int], timeout: float) -> None:
        self._link, self._name, self._timeout = link, name, timeout
        # PyTorch passes no ranks for the default group.
        self._channel = link.channel(f"group {name}", ranks) if ranks else link.world
        self._route_name, self._ranks = name if ranks else WORLD, ranks or list(range(link.size))
        self._routes: dict[tuple[int, int], Route] = {}
        super().__init__(self._ranks.index(link.rank), len(self._ranks))  # type: ignore[call-arg]

    def getBackendName(self) -> str:  # noqa: N802, PyTorch's name
        return NAME

    def _get_backend(self, device: torch.device) -> Any:
        return _Features()

    @property
    def group_name(self) -> Any:
        return self._name

    def set_timeout(self, timeout: Any) -> None:
        self._timeout = timeout.total_seconds()

    def _start(self, jobs: Sequence[Job], outputs: list[Tensor], opts: Any) -> Work:
        def run(group: Group) -> None:
            for name, job in jobs:
                job(Call(group, self._link.rank, self._ranks, f"calling {name}"))

        # An unset timeout is negative.
        timeout = opts.timeout.total_seconds() if hasattr(opts, "timeout") else 0
        self._link.calls += 1
        task = self._channel.submit(run, timeout if timeout > 0 else self._timeout)
        return Work(task, outputs, jobs[0][0] if jobs else "an empty call", self._link.waits)

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:  # type: ignore[override]
        return self._reduce("all_reduce", tensors, opts, None)

    def reduce(self, tensors: Tensors, opts: Any) -> Work:  # type: ignore[override]
        return self._reduce("reduce", tensors, opts, self._ranks[opts.rootRank])

    def _reduce(self, call: str, tensors: Tensors, opts: Any, root: int | None) -> Work:
        op, outputs = _op(opts), prepared(call, tensors)

        def job(tensor: Tensor) -> Job:
            reduction = Reduction.of(call, op, tensor.dtype)

            def run(call: Call) -> None:
                with writing(tensor) as data:
                    call.reduce(data, reduction, root)

            to = "" if root is None else f" to rank {root}"
            return f"{call}({op_name(op)}) on {describe(tensor)}{to}", run

        return self._start([job(tensor) for tensor in outputs], outputs, opts)

    def broadcast(self, tensors: Tensors, opts: Any) -> Work:  # type: ignore[override]
        (tensor,), root = prepared("broadcast", tensors), self._ranks[getattr(opts, "rootRank", opts)]

        def run(call: Call) -> None:
            with contextlib.nullcontext(read(tensor)) if call.rank == root else writing(tensor) as data:
                call.broadcast(data, root)

        return self._start([(f"broadcast of {describe(tensor)} from rank {root}", run)], [tensor], opts)

    def allgather(self, outputs: Sequence[Any], inputs: Tensors, opts: Any = None) -> Work:
        (tensor,), parts = prepared("all_gather", inputs), prepared("all_gather", _only_list(outputs))
        self._check_parts("all_gather", parts, tensor, may_differ=True)
        is_even = all(part.numel() == tensor.numel() for part in parts)
        name = f"all_gather of {describe(tensor) if is_even else 'parts of different sizes'}"
        return self._start([(name, lambda call: _gather(call, parts, tensor, None))], parts, opts)

    def gather(self, outputs: Sequence[Any], inputs: Tensors, opts: Any) -> Work:  # type: ignore[override]
        (tensor,), root = prepared("gather", inputs), self._ranks[opts.rootRank]
        parts = prepared("gather", _only_list(outputs)) if root == self._link.rank else []
        if root == self._link.rank:
            self._check_parts("gather", parts, tensor)
        name = f"gather of {describe(tensor)} to rank {root}"
        return self._start([(name, lambda call: _gather(call, parts, tensor, root))], parts, opts)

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
            with writing(tensor) as out:
                call.scatter(out, [read(part) for part in parts], root)

        return self._start([(f"scatter of {describe(tensor)} from rank {root}", run)], [tensor], opts)

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        def job(whole: Tensor, tensor: Tensor) -> Job:
            self._check_whole("all_gather", whole, tensor)

            def run(call: Call) -> None:
                with writing(whole) as out:
                    call.gather(self._split(out), read(tensor))

            return f"all_gather of {describe(tensor)}", run

        wholes = prepared("all_gather", outputs)
        pairs = zip(wholes, prepared("all_gather", inputs), strict=True)
        return self._start([job(*pair) for pair in pairs], wholes, opts)

    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Any], opts: Any = None) -> Work:  # type: ignore[override]
        (tensor,), parts = prepared("reduce_scatter", outputs), prepared("reduce_scatter", _only_list(inputs))
        self._check_parts("reduce_scatter", parts, tensor)
        job = _reduce_scatter(tensor, lambda: [read(part) for part in parts], _op(opts))
        return self._start([job], [tensor], opts)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        def job(tensor: Tensor, whole: Tensor) -> Job:
            self._check_whole("reduce_scatter", whole, tensor)
            return _reduce_scatter(tensor, lambda: self._split(read(whole)), _op(opts))

        tensors = prepared("reduce_scatter", outputs)
        pairs = zip(tensors, prepared("reduce_scatter", inputs), strict=True)
        return self._start([job(*pair) for pair in pairs], tensors, opts)

    def barrier(self, opts: Any = None) -> Work:
        return self._start([("barrier", Call.barrier)], [], opts)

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
        activity = f"averaging a DDP bucket of {describe(tensor)}"

        def run(group: Group) -> None:
            own = tensor.to("cpu", torch.float32)
            mean = torch.empty_like(own)
            gradients = np.split(read(own).view(np.float32), np.cumsum(sizes[:-1], dtype=int))
            group.average(gradients, read(mean).view(np.float32), residuals, activity)
            tensor.copy_(mean)

        return self._channel.submit(run, self._timeout)

    def _route(self, source: int, destination: int) -> Route:
        if source == destination:
            raise ValueError(f"rank {source} cannot send a message to itself")
        if (source, destination) not in self._routes:
            self._routes[source, destination] = Route(self._link, self._route_name, source, destination)
        return self._routes[source, destination]

    def _split(self, whole: Bytes) -> list[Bytes]:
        return np.split(whole, self.size())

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

    all_to_all_single = alltoall_base = _unsupported("all_to_all_single")
    alltoall = _unsupported("all_to_all")
    allgather_coalesced = _unsupported("all_gather_coalesced")
    monitored_barrier = _unsupported("monitored_barrier")
    recv_anysource = _unsupported("recv without a source rank")
    split_group = _unsupported("split_group")


def _op(opts: Any) -> Any:
    return dist.ReduceOp.SUM if opts is None else getattr(opts, "reduceOp", opts)


def _only_list(lists: Sequence[Any]) -> Sequence[Tensor]:
    """PyTorch wraps a list of parts in another list, which once had an entry for each GPU."""
    return lists if not lists or isinstance(lists[0], Tensor) else lists[0]


def _gather(call: Call, parts: list[Tensor], tensor: Tensor, root: int | None) -> None:
    with contextlib.ExitStack() as stack:
        call.gather([stack.enter_context(writing(part)) for part in parts], read(tensor), root)


def _reduce_scatter(tensor: Tensor, read_parts: Callable[[], list[Bytes]], op: Any) -> Job:
    reduction = Reduction.of("reduce_scatter", op, tensor.dtype)

    def run(call: Call) -> None:
        with writing(tensor) as out:
            call.reduce_scatter(out, read_parts(), reduction)

    return f"reduce_scatter({op_name(op)}) of {describe(tensor)} per rank", run
