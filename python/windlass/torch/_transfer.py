"""Copies tensors between a GPU and the host. No other module uses streams, events or pinned memory.

The code relies on these rules of PyTorch, from "CUDA semantics" and the note on its host allocator:

1. The work on one stream runs in order. Work on different streams has no order, unless one waits for an event
   of the other. Each thread has its own current stream for each device.
2. A copy with `non_blocking=True` is queued on the device's current stream, if the host's side is pinned.
   The host must neither read nor write that side until an event after the copy has completed.
3. Freed device memory can be reused at once on the stream that allocated it. A tensor must therefore stay
   alive until the other streams are done with it.
4. Freed pinned memory is cached, and is reused only after the copies that involve it have completed. Each
   transfer can therefore allocate its own buckets, and an upload can drop them without waiting.
5. A backward operation, and a hook after it, runs on the stream of the forward operation.
6. A future orders streams only on the devices that it was created with. Its callbacks run on other streams,
   with the current device of the thread that completed it.
7. A new thread's current device is GPU 0. Pinning memory or restoring a stream can create a context there.
8. Memory that has been registered with CUDA counts as pinned, but rule 4 does not apply to it. A failed
   registration also fails the next kernel's launch.
"""

import contextlib
import functools
import os
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from .._errors import refused
from .._state._memory import HostMemory
from .._windlass import Arena, Client
from . import _buckets, _compat
from ._buckets import buckets_of, fill, flat_of
from ._compat import copy_each, unflattened

T = TypeVar("T")

_BLOCKING_VARIABLE = "WINDLASS_BLOCKING_COPIES"
_ALIGNMENT_BYTES = 64
# The flag of `cudaHostRegister` that pins memory for all devices.
_PORTABLE = 1


class QueuedWork:
    """The work that this thread has queued so far on the devices to which copies are asynchronous."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._events = [_current_stream(device).record_event() for device in _asynchronous_devices(tensors)]

    def is_done(self) -> bool:
        """Whether waiting would return at once."""
        self._events = [event for event in self._events if not event.query()]
        return not self._events

    def synchronize(self) -> None:
        """Waits for it."""
        while self._events:
            self._events.pop().synchronize()

    def wait_unless_done(self) -> None:
        """Like `synchronize`, for work that is usually done."""
        if not self.is_done():
            self.synchronize()


class Download(QueuedWork):
    """Copies of tensors on their way to the host. A tensor that is on the CPU stands for itself."""

    def __init__(
        self, tensors: Sequence[Tensor], prepare: Callable[[Tensor], Tensor] = Tensor.detach
    ) -> None:
        """Starts to copy `prepare(tensor)` for each in turn. That must keep shape, dtype and device."""
        self._copies: list[Tensor] = []
        buckets = [tensors[bucket] for bucket in buckets_of(tensors)]
        for bucket, pinned in zip(buckets, _staging_for(buckets), strict=True):
            sources = list(map(prepare, bucket))
            if pinned is None:
                self._copies += (source.cpu() for source in sources)
            elif len(sources) == 1:
                self._copies.append(_start_download(pinned.view(bucket[0].shape), sources[0]))
            else:
                self._copies += unflattened(_start_download(pinned, flat_of(sources)), sources)
        super().__init__(bucket[0] for bucket in buckets)

    def wait(self) -> list[Tensor]:
        """Returns the copies, once they are complete (rule 2)."""
        self.synchronize()
        return self._copies


def download(tensors: Sequence[Tensor], prepare: Callable[[Tensor], Tensor] = Tensor.detach) -> list[Tensor]:
    """Returns the tensors on the host, after one wait for each device."""
    if all(tensor.is_cpu for tensor in tensors):
        return [prepare(tensor) for tensor in tensors]
    return Download(tensors, prepare).wait()


def download_flat(buckets: Sequence[Sequence[Tensor]]) -> list[Tensor]:
    """Like `download`, for `flat_of` each bucket. The device holds only one of those at a time."""
    pairs = zip(map(flat_of, buckets), _staging_for(buckets), strict=True)
    copies = [flat.cpu() if pinned is None else _start_download(pinned, flat) for flat, pinned in pairs]
    QueuedWork(bucket[0] for bucket in buckets).synchronize()
    return copies


class Filling(QueuedWork):
    """Copies into given tensors on the host, which need no staging if they are pinned."""

    def __init__(self, pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
        """Starts to copy each flat source to its target, which comes first."""
        self._staged: list[tuple[Tensor, Tensor]] = []
        sources = {}
        for target, source in pairs:
            sources[source.device] = source
            if not _is_asynchronous(source.device):
                target.copy_(source)
            elif target.is_pinned():
                _start_download(target, source)
            else:
                pinned = next(_staging_for([[source]]))
                assert pinned is not None
                self._staged.append((target, _start_download(pinned, source)))
        super().__init__(sources.values())

    def wait(self) -> None:
        """Completes the copies."""
        self.synchronize()
        for target, pinned in self._staged:
            target.copy_(pinned)


def upload(targets: Sequence[Tensor], sources: Sequence[Tensor], is_final: bool = False) -> None:
    """Copies host tensors into the targets, in the targets' dtypes, without waiting for a device.

    Later work on the current stream sees the new contents (rule 1). `is_final` promises that pinned sources
    stay as they are until the copies are complete, so that they need no staging (rules 2 and 4).
    """
    staged = []
    for target, source in zip(targets, sources, strict=True):
        if target.is_cpu or not _is_asynchronous(target.device):
            target.copy_(source)
        elif is_final and source.dtype == target.dtype and source.is_pinned():
            target.copy_(source, non_blocking=True)
        else:
            staged.append((target, source))
    groups = [staged[bucket] for bucket in buckets_of([target for target, _ in staged])]
    buckets = [[target for target, _ in group] for group in groups]
    for group, bucket, pinned in zip(groups, buckets, _staging_for(buckets), strict=True):
        assert pinned is not None
        if len(bucket) == 1:
            bucket[0].copy_(pinned.view(bucket[0].shape).copy_(group[0][1]), non_blocking=True)
        else:
            copy_each(unflattened(pinned, bucket), [source for _, source in group])
            upload_flat(bucket, pinned, is_final=True)


def upload_flat(bucket: Sequence[Tensor], flat: Tensor, is_final: bool = False) -> None:
    """Like `upload`, from the flat form of a bucket."""
    first = bucket[0]
    if first.is_cpu:
        fill(bucket, flat)
    elif len(bucket) == 1:
        upload(bucket, [flat.view(first.shape)], is_final)
    else:
        upload([copy := torch.empty_like(flat, dtype=first.dtype, device=first.device)], [flat], is_final)
        fill(bucket, copy)


def empty_on_host(targets: Sequence[Tensor]) -> list[Tensor]:
    """Returns uninitialized contiguous tensors, to be filled and then uploaded with `is_final`."""
    return [
        torch.empty(target.shape, dtype=target.dtype, device="cpu")
        if pinned is None
        else pinned.view(target.shape)
        for target, pinned in zip(targets, _staging_for([[target] for target in targets]), strict=True)
    ]


def uploaded(flat: Tensor, device: torch.device) -> Tensor:
    """Returns a copy of a tensor on a device, as `upload` makes it with `is_final`."""
    upload([copy := torch.empty_like(flat, device=device)], [flat], is_final=True)
    return copy


class PinnedMemory(HostMemory):
    """Host memory that the devices of some tensors copy to and from asynchronously, if they can do that."""

    def __init__(self, client: Client, size: int, tensors: Iterable[Tensor]) -> None:
        super().__init__(client, size)
        self._devices, self._moves = _asynchronous_devices(tensors), 0
        self._unregister: Callable[[], object] | None = None
        if self._devices and not self._register():
            with _on_device(self._devices[0]):
                pinned = torch.zeros(size, dtype=torch.uint8, device="cpu", pin_memory=True)
            self.arena, self.array = None, pinned.numpy()

    def after_exchange(self) -> None:
        if self.arena is not None and self._unregister is not None and self.arena.moves() != self._moves:
            self._unregister()
            self._moves, self._unregister = self.arena.moves(), None
            self._register()

    def _register(self) -> bool:
        if self.arena is None or (device := self._devices[0]).type != "cuda":
            return False
        address, runtime = self.array.ctypes.data, torch.cuda.cudart()  # type: ignore[no-untyped-call]
        with _on_device(device):
            if runtime.cudaHostRegister(address, self.array.nbytes, _PORTABLE) != runtime.cudaError.success:
                with contextlib.suppress(RuntimeError):
                    torch.ones(1, device=device)  # Rule 8.
                return False
        self._unregister = finalizer = weakref.finalize(
            self, _unregister, self.arena, self._devices, os.getpid()
        )
        finalizer.atexit = False
        return True


def _unregister(arena: Arena, devices: list[torch.device], process: int) -> None:
    if os.getpid() == process:
        for device in devices:
            torch.cuda.synchronize(device)
        with _on_device(devices[0]):
            torch.cuda.cudart().cudaHostUnregister(arena.array().ctypes.data)  # type: ignore[no-untyped-call]


def free_bytes(device: torch.device) -> int | None:
    """Returns the memory that no process has reserved, if the device reports that."""
    find = getattr(torch.get_device_module(device), "mem_get_info", None) if _has_streams(device) else None
    return None if find is None else int(find(device)[0])


def wait_for_streams(tensors: Iterable[Tensor]) -> None:
    """Waits for this thread's work on the tensors, after which any stream may use or free them."""
    for device in _devices_with_streams(tensors):
        _current_stream(device).record_event().synchronize()


class Handover:
    """A transfer of tensors to another thread, which does not wait for the work queued on them.

    Outputs need this too, because earlier work may still use their memory (rule 3).
    """

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._events = {d: _current_stream(d).record_event() for d in _devices_with_streams(tensors)}
        for device, event in self._events.items():
            if not _is_asynchronous(device):
                event.synchronize()

    def run(self, use: Callable[..., T], *args: Any) -> T:
        """Calls `use` on side streams that follow that work. It must wait for what it queues on them."""
        if not self._events:
            return use(*args)
        with _on_streams(map(_side_stream, self._events)):
            for device, event in self._events.items():
                _current_stream(device).wait_event(event)
            return use(*args)


def future_for(tensors: Iterable[Tensor]) -> tuple[torch.futures.Future[Any], Callable[[Any], None]]:
    """Returns a future for results on the tensors' devices, and a function that sets its result (rule 6)."""
    devices = _devices_with_streams(tensors)
    future: torch.futures.Future[Any] = torch.futures.Future(devices=[*devices])

    def set_result(value: Any) -> None:
        with _on_device(devices[0]):
            future.set_result(value)

    return future, set_result if devices else future.set_result


class Producers:
    """The streams on which hooks have found their tensors, which need not be the same (rule 5)."""

    def __init__(self, *tensors: Tensor) -> None:
        self._streams: set[Any] = set()
        self._recorded: dict[torch.device, set[Any]] = {}
        for tensor in tensors:
            self.add(tensor)

    def add(self, tensor: Tensor) -> None:
        """Adds the current stream of a tensor's device."""
        if not tensor.is_cpu and _has_streams(device := tensor.device):
            self._streams.add(_current_stream(device))

    def recorder(self, device: torch.device) -> Callable[[Tensor], None] | None:
        """Returns `add` for the tensors of a device with streams, in a form that runs no Python code."""
        if not _has_streams(device):
            return None
        if (query := _compat.stream_query(device)) is None:
            return self.add
        # `next` takes the tensor for its default, and each element of the endless iterator records a stream.
        return functools.partial(next, map(self._recorded.setdefault(device, set()).add, iter(query, None)))

    def mark_ready(self) -> None:
        """Lets a `DownloadQueue` use what has been computed on them, whichever stream is current then."""
        for device, recorded in self._recorded.items():
            while recorded:
                self._streams.add(_compat.stream_of(device, recorded.pop()))
        while self._streams:
            if _is_asynchronous((stream := self._streams.pop()).device):
                _side_stream(stream.device).wait_stream(stream)
            else:
                stream.synchronize()


class DownloadQueue:
    """A queue that downloads buckets on a side stream, while the device computes further ones.

    A tensor must not change until its copy has been taken.
    """

    def __init__(self) -> None:
        self._pending: list[_Queued] = []
        self._pending_bytes = 0
        # Each download keeps its tensors alive (rule 3).
        self._started: deque[tuple[Filling, list[_Queued]]] = deque()

    def put(
        self, bucket: Sequence[Tensor], target: Tensor, encode: Callable[[Sequence[Tensor]], Tensor]
    ) -> None:
        """Adds tensors that the current stream has computed, or that `Producers` has marked as ready.

        The side stream runs `encode`, and copies its result to `target`.
        """
        Producers(bucket[0]).mark_ready()
        self._pending.append(_Queued(bucket, target, encode))
        self._pending_bytes += target.nbytes
        if bucket[0].is_cpu or 2 * self._pending_bytes >= _buckets.DEVICE_BYTES:
            self._start()

    def take_arrived(self) -> int:
        """Returns how many more targets are complete. This never waits, so an autograd hook may call it."""
        count = 0
        while self._started and self._started[0][0].is_done():
            count += self._take_download()
        return count

    def take_rest(self) -> Iterator[int]:
        """Yields such numbers for the remaining targets, as soon as they are complete."""
        if self._pending:
            self._start()
        while self._started:
            yield self._take_download()

    def _take_download(self) -> int:
        self._started[0][0].wait()
        return len(self._started.popleft()[1])

    def _start(self) -> None:
        queued, self._pending, self._pending_bytes = self._pending, [], 0
        streams = map(_side_stream, _asynchronous_devices(bucket[0] for bucket, _, _ in queued))
        with _on_streams(streams), torch.no_grad():
            self._started.append(
                (Filling((target, encode(bucket)) for bucket, target, encode in queued), queued)
            )


class _Queued(NamedTuple):
    bucket: Sequence[Tensor]
    target: Tensor
    encode: Callable[[Sequence[Tensor]], Tensor]


def _start_download(pinned: Tensor, source: Tensor) -> Tensor:
    # PyTorch would conjugate or negate on the host, before the copy has arrived.
    return pinned.copy_(source.resolve_conj().resolve_neg(), non_blocking=True)


def _staging_for(buckets: Sequence[Sequence[Tensor]]) -> Iterator[Tensor | None]:
    """Yields flat pinned memory for each bucket, or None if it is not copied asynchronously."""
    lengths = [
        sum(map(Tensor.numel, bucket)) * bucket[0].element_size()
        if _is_asynchronous(bucket[0].device)
        else None
        for bucket in buckets
    ]
    sizes = [0 if n is None else -(-max(n, 1) // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES for n in lengths]
    free, remaining = None, sum(sizes)
    for bucket, length, size in zip(buckets, lengths, sizes, strict=True):
        if length is None:
            yield None
            continue
        if free is None or len(free) < size:
            with _on_device(bucket[0].device):
                total = max(size, min(remaining, _buckets.DEVICE_BYTES))
                free = torch.empty(total, dtype=torch.uint8, device="cpu", pin_memory=True)
        yield free[:length].view(bucket[0].dtype)
        free, remaining = free[size:], remaining - size


def _devices_with_streams(tensors: Iterable[Tensor]) -> list[torch.device]:
    return list({tensor.device for tensor in tensors if not tensor.is_cpu and _has_streams(tensor.device)})


def _asynchronous_devices(tensors: Iterable[Tensor]) -> list[torch.device]:
    return [device for device in {tensor.device for tensor in tensors} if _is_asynchronous(device)]


@functools.cache
def _is_asynchronous(device: torch.device) -> bool:
    setting = os.environ.get(_BLOCKING_VARIABLE) or "0"
    if setting not in ("0", "1"):
        raise refused(f"{_BLOCKING_VARIABLE} is {setting!r}", hint="set it to 1 or 0")
    return setting == "0" and _has_streams(device)


@functools.cache
def _has_streams(device: torch.device) -> bool:
    """Whether a device has the streams of CUDA, as XPU does. Those of MPS have another interface."""
    module = None if device.type in ("cpu", "mps") else getattr(torch, device.type, None)
    return all(hasattr(module, name) for name in ("Stream", "current_stream", "stream", "device"))


def _current_stream(device: torch.device) -> Any:
    return torch.get_device_module(device).current_stream(device)


@functools.cache
def _side_stream(device: torch.device) -> Any:
    return torch.get_device_module(device).Stream(device)


def _on_device(device: torch.device) -> Any:
    """Makes a device the current one within a block (rule 7)."""
    return torch.get_device_module(device).device(device)


@contextlib.contextmanager
def _on_streams(streams: Iterable[Any]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for stream in streams:
            stack.enter_context(_on_device(stream.device))
            stack.enter_context(torch.get_device_module(stream.device).stream(stream))
        yield
