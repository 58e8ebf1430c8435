"""Exposes tensors as contiguous bytes in host memory."""

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from ..._state._memory import SHARED_BYTES_MIN
from ..._windlass import Client
from .._codecs import places_of
from .._model._replica import dtype_name
from .._transfer import Filling, PinnedMemory, download, empty_on_host, upload, wait_for_streams

Bytes = NDArray[np.uint8]


def prepared(call: str, tensors: torch.Tensor | Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the arguments of a call in a form that another thread can use, after a `Handover`."""
    result = []
    for tensor in [tensors] if isinstance(tensors, torch.Tensor) else tensors:
        if type(tensor).__name__ == "AsyncCollectiveTensor":
            tensor = tensor.wait()  # type: ignore[union-attr]
        if (kind := _unsupported_kind(tensor)) is not None:
            raise NotImplementedError(f'the backend "windlass" does not support {call} on {kind}')
        # Like other backends, this one writes without autograd noticing.
        result.append(tensor.data)
    return result


def _unsupported_kind(tensor: torch.Tensor) -> str | None:
    if tensor.layout != torch.strided:
        return "sparse tensors"
    if tensor.is_meta or tensor.is_quantized or tensor.is_nested:
        return "meta, quantized or nested tensors"
    is_wrapper = type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    return f"a {type(tensor).__name__}" if is_wrapper else None


def describe(tensor: torch.Tensor) -> str:
    """Returns what must be equal between the ranks, as in "3 float32 elements"."""
    return f"{tensor.numel()} {dtype_name(tensor.dtype)} elements"


def read(tensor: torch.Tensor) -> Bytes:
    """Returns a tensor's bytes, without a copy if it is contiguous and on the CPU."""
    return _view(_on_host(tensor))


def read_each(tensors: Sequence[torch.Tensor]) -> list[Bytes]:
    """Like `read`, with one wait for a GPU."""
    return [read(host) for host in download(tensors, lambda tensor: tensor)]


@contextlib.contextmanager
def updating(tensor: torch.Tensor) -> Iterator[Bytes]:
    """Like `read`, but what the block writes to the bytes ends up in the tensor."""
    host = _on_host(tensor)
    yield _view(host)
    if host is not tensor:
        store([tensor], [host])


@contextlib.contextmanager
def writing(*tensors: torch.Tensor) -> Iterator[list[Bytes]]:
    """Yields undefined bytes for each tensor. The block must fill them, and they end up in the tensor."""
    if all(map(_is_plain, tensors)):
        yield list(map(_view, tensors))
    else:
        hosts = empty_on_host(tensors)
        yield list(map(_view, hosts))
        store(tensors, hosts)


def store(tensors: Sequence[torch.Tensor], hosts: Sequence[torch.Tensor]) -> None:
    """Copies results into the script's tensors, and waits until they have arrived."""
    upload(tensors, hosts, is_final=True)
    wait_for_streams(tensors)


def _is_plain(tensor: torch.Tensor) -> bool:
    return tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if _is_plain(tensor) else download([tensor])[0].resolve_conj().resolve_neg().contiguous()


class _Memory:
    """A tensor's memory for NumPy. `Tensor.numpy` would stop FSDP from ever resizing the storage."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = tensor
        self.__array_interface__: dict[str, Any] = {
            "version": 3,
            "shape": (tensor.nbytes,),
            "typestr": "|u1",
            "data": (tensor.data_ptr(), False),
        }


def _view(tensor: torch.Tensor) -> Bytes:
    return np.asarray(_Memory(tensor)) if tensor.numel() else np.empty(0, np.uint8)


class Staging:
    """Host memory that the reductions of one process group use in turn, and that a server can reach."""

    def __init__(self, client: Callable[[], Client]) -> None:
        self._client, self._lock = client, threading.Lock()
        self._memory: PinnedMemory | None = None

    @contextlib.contextmanager
    def lend(self, sizes: Sequence[int], tensor: torch.Tensor) -> Iterator[list[torch.Tensor]]:
        """Yields bytes of these sizes, and then waits until the tensor's device has read them."""
        places = places_of([size + -size % 8 for size in sizes])
        with self._lock:
            if self._memory is None or len(self._memory.array) < places[-1].stop:
                self._memory = PinnedMemory(self._client(), places[-1].stop, [tensor])
            try:
                yield [
                    torch.from_numpy(self._memory.array[p][:n]) for p, n in zip(places, sizes, strict=True)
                ]
            finally:
                self.after_exchange()
                wait_for_streams([tensor])

    def after_exchange(self) -> None:
        """Call this within `lend`, before the device reads a result."""
        assert self._memory is not None
        self._memory.after_exchange()

    @contextlib.contextmanager
    def updating(self, tensor: torch.Tensor) -> Iterator[Bytes]:
        """Like the function of that name, through this memory if the tensor is large and on a device."""
        if tensor.is_cpu or tensor.nbytes < SHARED_BYTES_MIN or self._lock.locked():
            with updating(tensor) as data:
                yield data
            return
        with self.lend([tensor.nbytes], tensor) as (host,):
            elements = host.view(tensor.dtype)
            Filling([(elements, tensor.reshape(-1))]).wait()
            yield host.numpy()
            self.after_exchange()
            upload([tensor], [elements.view(tensor.shape)], is_final=True)
