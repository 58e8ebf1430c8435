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
"""

import contextlib
import functools
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from .._errors import refused

T = TypeVar("T")

_BLOCKING_VARIABLE = "WINDLASS_BLOCKING_COPIES"
# PyTorch rounds pinned allocations up to a power of two.
_BUCKET_BYTES = 16 << 20
_ALIGNMENT_BYTES = 64


class Download:
    """Copies of tensors on their way to the host. A tensor that is on the CPU stands for itself."""

    def __init__(
        self, tensors: Sequence[Tensor], prepare: Callable[[Tensor], Tensor] = Tensor.detach
    ) -> None:
        """Starts to copy `prepare(tensor)` for each in turn. That must keep shape, dtype and device."""
        self._copies: list[Tensor] = []
        for tensor, pinned in zip(tensors, _staging_for(tensors), strict=True):
            source = prepare(tensor)
            if pinned is None:
                self._copies.append(source.cpu())
            else:
                # PyTorch would conjugate or negate on the host, before the copy has arrived.
                self._copies.append(pinned.copy_(source.resolve_conj().resolve_neg(), non_blocking=True))
        self._events = [_current_stream(device).record_event() for device in _asynchronous_devices(tensors)]

    def is_done(self) -> bool:
        """Whether `wait` would return at once."""
        self._events = [event for event in self._events if not event.query()]
        return not self._events

    def wait(self) -> list[Tensor]:
        """Returns the copies, once they are complete (rule 2)."""
        while self._events:
            self._events.pop().synchronize()
        return self._copies


def download(tensors: Sequence[Tensor], prepare: Callable[[Tensor], Tensor] = Tensor.detach) -> list[Tensor]:
    """Returns the tensors on the host, after one wait for each device."""
    if all(tensor.is_cpu for tensor in tensors):
        return [prepare(tensor) for tensor in tensors]
    return Download(tensors, prepare).wait()


def upload(targets: Sequence[Tensor], sources: Sequence[Tensor], is_final: bool = False) -> None:
    """Copies host tensors into the targets, in the targets' dtypes, without waiting for a device.

    Later work on the current stream sees the new contents (rule 1). `is_final` promises that the sources come
    from this module if they are pinned, and will not change again, so that they need no staging (rule 4).
    """
    staged = []
    for target, source in zip(targets, sources, strict=True):
        if target.is_cpu or not _is_asynchronous(target.device):
            target.copy_(source)
        elif is_final and source.dtype == target.dtype and source.is_pinned():
            target.copy_(source, non_blocking=True)
        else:
            staged.append((target, source))
    for (target, source), pinned in zip(staged, _staging_for([pair[0] for pair in staged]), strict=True):
        assert pinned is not None
        target.copy_(pinned.copy_(source), non_blocking=True)


def empty_on_host(targets: Sequence[Tensor]) -> list[Tensor]:
    """Returns uninitialized contiguous tensors, to be filled and then uploaded with `is_final`."""
    return [
        torch.empty(target.shape, dtype=target.dtype, device="cpu") if pinned is None else pinned
        for target, pinned in zip(targets, _staging_for(targets), strict=True)
    ]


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


def mark_ready(tensor: Tensor) -> None:
    """Lets a `DownloadQueue` use a tensor later, when another stream may be the current one (rule 5)."""
    if not tensor.is_cpu and _has_streams(device := tensor.device):
        if _is_asynchronous(device):
            _side_stream(device).wait_stream(_current_stream(device))
        else:
            _current_stream(device).synchronize()


class DownloadQueue:
    """A queue that downloads tensors in buckets on a side stream, while the device computes further ones.

    A tensor must not change until its copy has been taken. The copy of a sparse tensor is dense.
    """

    def __init__(self) -> None:
        self._bucket: list[Tensor] = []
        self._bucket_bytes = 0
        # Each download keeps its tensors alive (rule 3).
        self._started: deque[tuple[Download, list[Tensor]]] = deque()

    def put(self, tensor: Tensor) -> None:
        """Adds a tensor that the current stream has computed, or that `mark_ready` has been called for."""
        mark_ready(tensor)
        self._bucket.append(tensor)
        self._bucket_bytes += _dense_bytes(tensor)
        if self._bucket_bytes >= _BUCKET_BYTES:
            self._start()

    def take_arrived(self) -> list[Tensor]:
        """Returns the next copies that are complete. This never waits, so an autograd hook may call it."""
        copies = []
        while self._started and self._started[0][0].is_done():
            copies += self._take_bucket()
        return copies

    def take_rest(self) -> Iterator[list[Tensor]]:
        """Yields the remaining copies, each bucket as soon as it has arrived."""
        if self._bucket:
            self._start()
        while self._started:
            yield self._take_bucket()

    def _take_bucket(self) -> list[Tensor]:
        copies = self._started[0][0].wait()
        self._started.popleft()
        return copies

    def _start(self) -> None:
        tensors, self._bucket, self._bucket_bytes = self._bucket, [], 0
        with _on_streams(map(_side_stream, _asynchronous_devices(tensors))):
            self._started.append((Download(tensors, lambda tensor: tensor.detach().to_dense()), tensors))


def _staging_for(tensors: Sequence[Tensor]) -> Iterator[Tensor | None]:
    """Yields uninitialized pinned memory like each tensor, or None if it is not copied asynchronously."""
    sizes = [
        -(-max(_dense_bytes(t), 1) // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES
        if _is_asynchronous(t.device)
        else 0
        for t in tensors
    ]
    free, remaining = None, sum(sizes)
    for tensor, size in zip(tensors, sizes, strict=True):
        if not size:
            yield None
            continue
        if free is None or len(free) < size:
            length = max(size, min(remaining, _BUCKET_BYTES))
            with _on_device(tensor.device):
                free = torch.empty(length, dtype=torch.uint8, device="cpu", pin_memory=True)
        yield free[: _dense_bytes(tensor)].view(tensor.dtype).view(tensor.shape)
        free, remaining = free[size:], remaining - size


def _dense_bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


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
