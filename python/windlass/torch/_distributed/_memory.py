"""Exposes tensors as contiguous bytes in host memory."""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

Bytes = NDArray[np.uint8]


def prepared(call: str, tensors: torch.Tensor | Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the arguments of a call in a form that another thread can read and write."""
    result = []
    for tensor in [tensors] if isinstance(tensors, torch.Tensor) else tensors:
        if type(tensor).__name__ == "AsyncCollectiveTensor":
            tensor = tensor.wait()  # type: ignore[union-attr]
        if (kind := _unsupported_kind(tensor)) is not None:
            raise NotImplementedError(f'the backend "windlass" does not support {call} on {kind}')
        # Like other backends, this one writes without autograd noticing.
        result.append(tensor.data)
    for device in {tensor.device for tensor in result if not tensor.is_cpu}:
        getattr(torch, device.type).synchronize(device)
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


def dtype_name(dtype: torch.dtype) -> str:
    """Returns a name such as "float32"."""
    return str(dtype).removeprefix("torch.")


def read(tensor: torch.Tensor) -> Bytes:
    """Returns a tensor's bytes, without a copy if it is contiguous and on the CPU."""
    return _view(_on_host(tensor))


@contextlib.contextmanager
def writing(tensor: torch.Tensor) -> Iterator[Bytes]:
    """Like `read`, but what the block writes to the bytes ends up in the tensor."""
    host = _on_host(tensor)
    yield _view(host)
    if host is not tensor:
        tensor.copy_(host)


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.cpu().resolve_conj().resolve_neg().contiguous()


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
