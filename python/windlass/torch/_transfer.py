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
from .._state._layout import Flat
from . import _buckets
from ._buckets import buckets_of, fill, flat_of
from ._compat import copy_each, unflattened

T = TypeVar("T")

_BLOCKING_VARIABLE = "WINDLASS_BLOCKING_COPIES"
_ALIGNMENT_BYTES = 64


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


class Filling:
    """Copies into given tensors on the host, which need no staging if they are pinned."""

    def __init__(self) -> None:
        self._staged: list[tuple[Tensor, Tensor]] = []
        self._work: dict[torch.device, QueuedWork] = {}

    def add(self, target: Tensor, source: Tensor) -> None:
        """Starts to copy a flat tensor."""
        if not _is_asynchronous(source.device):
            target.copy_(source)
            return
        pinned = target if target.is_pinned() else next(_staging_for([[source]]))
        assert pinned is not None
        _start_download(pinned, source)
        self._staged += [] if pinned is target else [(target, pinned)]
        self._work[source.device] = QueuedWork([source])

    def wait(self) -> None:
        """Completes the copies."""
        for work in self._work.values():
            work.wait_unless_done()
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


def pinned_floats(size: int, tensors: Iterable[Tensor]) -> Flat | None:
    """Returns an uninitialized array that these tensors' devices can copy asynchronously, if they do that."""
    for device in _asynchronous_devices(tensors):
        with _on_device(device):
            return torch.empty(size, dtype=torch.float32, device="cpu", pin_memory=True).numpy()
    return None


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
        for tensor in tensors:
            self.add(tensor)

    def add(self, tensor: Tensor) -> None:
        """Adds the current stream of a tensor's device."""
        if not tensor.is_cpu and _has_streams(device := tensor.device):
            self._streams.add(_current_stream(device))

    def mark_ready(self) -> None:
        """Lets a `DownloadQueue` use what has been computed on them, whichever stream is current then."""
        while self._streams:
            if _is_asynchronous((stream := self._streams.pop()).device):
                _side_stream(stream.device).wait_stream(stream)
            else:
                stream.synchronize()


class DownloadQueue:
    """A queue that downloads `flat_of` each bucket on a side stream, while the device computes further ones.

    A tensor must not change until its copy has been taken.
    """

    def __init__(self) -> None:
        self._pending: list[Sequence[Tensor]] = []
        self._pending_bytes = 0
        # Each download keeps its tensors alive (rule 3).
        self._started: deque[tuple[Download, list[Sequence[Tensor]]]] = deque()

    def put(self, bucket: Sequence[Tensor]) -> None:
        """Adds tensors that the current stream has computed, or that `Producers` has marked as ready."""
        Producers(bucket[0]).mark_ready()
        self._pending.append(bucket)
        self._pending_bytes += sum(map(Tensor.numel, bucket)) * bucket[0].element_size()
        if 2 * self._pending_bytes >= _buckets.DEVICE_BYTES:
            self._start()

    def take_arrived(self) -> list[Tensor]:
        """Returns the next copies that are complete. This never waits, so an autograd hook may call it."""
        copies = []
        while self._started and self._started[0][0].is_done():
            copies += self._take_bucket()
        return copies

    def take_rest(self) -> Iterator[list[Tensor]]:
        """Yields the remaining copies, each bucket as soon as it has arrived."""
        if self._pending:
            self._start()
        while self._started:
            yield self._take_bucket()

    def _take_bucket(self) -> list[Tensor]:
        copies = self._started[0][0].wait()
        self._started.popleft()
        return copies

    def _start(self) -> None:
        buckets, self._pending, self._pending_bytes = self._pending, [], 0
        with _on_streams(map(_side_stream, _asynchronous_devices(bucket[0] for bucket in buckets))):
            self._started.append((Download(list(map(flat_of, buckets))), buckets))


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
