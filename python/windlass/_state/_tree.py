"""Serializes nested containers of arrays. Unlike with pickle, loading the result cannot run code.

The format is the length of a JSON header in 8 bytes, the header, and the bytes of all arrays in order.
"""

import contextlib
import hashlib
import json
import math
import mmap
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from . import _devices

FORMAT = 1
_IN_MEMORY_BYTES_MAX = 16 << 20
_SEQUENCES: dict[str, type] = {"list": list, "tuple": tuple, "set": set}
_NUMPY_DTYPE = re.compile(r"[<>|][biufcmMSU]\d+(\[\w+\])?")


class Serialized:
    """A serialized tree in pieces, which may share their memory with its arrays. It can be part of a tree."""

    def __init__(self, pieces: Iterable[Any], is_detached: bool = False) -> None:
        self.pieces = [np.frombuffer(piece, np.uint8) for piece in pieces]
        self._is_detached = is_detached

    def __len__(self) -> int:
        return sum(map(len, self.pieces))

    def detached(self, directory: Path) -> "Serialized":
        """Returns a copy that shares no memory. A large one is held in a temporary file in `directory`."""
        if self._is_detached:
            return self
        if len(self) > _IN_MEMORY_BYTES_MAX:
            with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=directory) as file:
                file.writelines(piece.data for piece in self.pieces)
                file.flush()
                return Serialized([mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)], is_detached=True)
        return Serialized([bytes(self)], is_detached=True)

    def __bytes__(self) -> bytes:
        return b"".join(piece.data for piece in self.pieces)


def serialize(tree: Any) -> Serialized:
    """Serializes dicts, lists, tuples, sets, numbers, strings, bytes, None, NumPy arrays and tensors.

    The arrays are not copied, so the result is valid only until one of them changes.

    Raises:
        TypeError: If the tree contains anything else.
    """
    return Serialized(_pieces(tree))


def dumps(tree: Any) -> bytes:
    """Like `serialize`, but returns a copy."""
    return b"".join(_pieces(tree))


def _pieces(tree: Any) -> list[Any]:
    buffers: list[Any] = []
    header = json.dumps({"format": FORMAT, "tree": _encode(tree, buffers)}).encode()
    tensors = {index: buffer for index, buffer in enumerate(buffers) if _devices.is_tensor(buffer)}
    for index, tensor in zip(tensors, _devices.to_host(list(tensors.values())), strict=True):
        flat = tensor.resolve_conj().reshape(-1).contiguous()
        buffers[index] = flat.view(sys.modules["torch"].uint8).numpy().data if len(flat) else b""
    return [len(header).to_bytes(8, "little"), header, *buffers]


def loads(source: bytes | NDArray[np.uint8] | Serialized) -> Any:
    """Returns the tree that was serialized. Any `Serialized` in it shares its memory with the source.

    All tensors are on the CPU, and `_devices.place` moves them to their owner.

    Raises:
        ValueError: If the data is damaged or has another format.
    """
    if isinstance(source, Serialized):
        source = source.pieces[0] if len(source.pieces) == 1 else bytes(source)
    data = memoryview(source) if isinstance(source, bytes) else source.data
    end = 8 + int.from_bytes(data[:8], "little")
    try:
        header = json.loads(bytes(data[8:end]))
        if header["format"] != FORMAT:
            raise ValueError(f"the saved state has format {header['format']}, but only {FORMAT} is supported")
        return _Decoder(data[end:]).decode(header["tree"])
    # Other kinds of RuntimeError are not caught, because PyTorch raises one when it runs out of memory.
    except (KeyError, TypeError, NotImplementedError, RecursionError) as error:
        raise ValueError(f"the saved state is damaged: {error!r}") from error


def digest(arrays: Iterable[Any]) -> str:
    """Returns a hash of the contents of these arrays."""
    hashed = hashlib.sha1(usedforsecurity=False)
    for array in arrays:
        hashed.update(bytes_of(array))
    return hashed.hexdigest()


def bytes_of(array: Any) -> memoryview:
    """Returns the bytes of an array, without a copy if it is contiguous."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def _encode(node: Any, buffers: list[Any]) -> Any:
    if isinstance(node, (np.ndarray, np.generic)) and node.dtype.kind not in "OV":
        # An empty string takes one character as an array, but none as a scalar.
        array = np.asarray(node)
        buffers.append(bytes_of(array))
        return ["array" if isinstance(node, np.ndarray) else "scalar", array.dtype.str, array.shape]
    if node is None or isinstance(node, (bool, int, float, str)):
        return node
    if isinstance(node, bytes):
        buffers.append(node)
        return ["bytes", len(node)]
    if isinstance(node, Serialized):
        buffers += node.pieces
        return ["serialized", len(node)]
    if isinstance(node, Mapping):
        items = [[_encode(key, buffers), _encode(value, buffers)] for key, value in node.items()]
        return ["counter" if isinstance(node, Counter) else "dict", items]
    for name, kind in _SEQUENCES.items():
        if isinstance(node, kind):
            return [name, [_encode(item, buffers) for item in node]]  # type: ignore[attr-defined]
    if _devices.is_tensor(node):
        buffers.append(node.detach().to_dense() if node.is_sparse else node.detach())
        device = getattr(node, _devices.SAVED_FROM, str(node.device))
        dense = ["tensor", str(node.dtype).removeprefix("torch."), list(node.shape), device]
        return ["sparse", node.sparse_dim(), dense] if node.is_sparse else dense
    raise TypeError(f"an object of type {type(node).__name__} cannot be saved")


class _Decoder:
    def __init__(self, data: memoryview) -> None:
        self._data = data

    def _take(self, count: int) -> memoryview:
        if not 0 <= count <= len(self._data):
            raise ValueError("the saved state is incomplete")
        taken, self._data = self._data[:count], self._data[count:]
        return taken

    def _take_array(self, dtype: np.dtype[Any], shape: list[int]) -> NDArray[Any]:
        if not all(type(size) is int and size >= 0 for size in shape):
            raise ValueError(f"the saved state has an array of shape {shape}")
        return np.frombuffer(self._take(dtype.itemsize * math.prod(shape)), dtype).reshape(shape)

    def decode(self, node: Any) -> Any:
        match node:
            case None | int() | float() | str():
                return node
            case ["array" | "scalar" as kind, name, [*shape]] if _NUMPY_DTYPE.fullmatch(name):
                array = self._take_array(np.dtype(name), shape).copy()
                if array.dtype.kind == "U":
                    # NumPy raises SystemError, or builds an invalid string, if a character is out of range.
                    array.astype(array.dtype.newbyteorder("<")).tobytes().decode("utf-32-le", "surrogatepass")
                return array if kind == "array" else array[()]
            case ["bytes", count]:
                return bytes(self._take(count))
            case ["serialized", count]:
                return Serialized([self._take(count)])
            case ["dict" | "counter" as kind, [*items]]:
                decoded = {self.decode(key): self.decode(value) for key, value in items}
                return decoded if kind == "dict" else Counter(decoded)
            case ["sparse", dimensions, ["tensor", name, [*shape], str(device)]]:
                if not min(len(shape), 1) <= dimensions <= len(shape):
                    raise ValueError(f"the saved state has {dimensions} sparse dimensions for shape {shape}")
                return _saved_from(device, self._tensor(name, shape).to_sparse(dimensions))
            case ["tensor", name, [*shape], str(device)]:
                return _saved_from(device, self._tensor(name, shape))
            case [kind, [*items]]:
                return _SEQUENCES[kind](self.decode(item) for item in items)
        raise ValueError("the saved state has an entry of an unknown kind")

    def _tensor(self, name: str, shape: list[int]) -> Any:
        import torch

        if not isinstance(dtype := vars(torch).get(name), torch.dtype):
            raise ValueError(f"the saved state has a tensor of the unknown type {name}")
        # The data is taken first, so that a damaged shape cannot allocate memory.
        data = self._take_array(np.dtype(f"V{dtype.itemsize}"), shape)
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        if tensor.numel():
            tensor.reshape(-1).view(torch.uint8).numpy()[:] = data.reshape(-1).view(np.uint8)
        return tensor


def _saved_from(device: str, tensor: Any) -> Any:
    if device != "cpu":
        setattr(tensor, _devices.SAVED_FROM, device)
    return tensor
