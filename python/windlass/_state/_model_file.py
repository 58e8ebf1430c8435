"""Reads and writes whole models as safetensors files.

The `safetensors` package is not used, because its NumPy interface supports neither bfloat16 nor complex128.
"""

import errno
import json
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._errors import refused, warn
from . import _tree
from ._files import write_atomically
from ._replica import Named, Replica, in_parts

_DTYPES = {
    **{f"{kind.upper()}{8 * size}": np.dtype(f"{kind}{size}") for kind in "iu" for size in (1, 2, 4, 8)},
    **{f"F{8 * size}": np.dtype(f"f{size}") for size in (2, 4, 8)},
    "BOOL": np.dtype(bool),
    "C64": np.dtype(np.complex64),
}
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
_INIT_HINT = "pass a model with the same architecture to `--init-from`"
READ_ERRORS = (OSError, ValueError, KeyError, TypeError, RecursionError)


def write(path: Path, arrays: Named) -> None:
    """Saves the arrays, and waits for space if the disk is full. complex128 is saved as complex64."""
    _write(path, arrays, lambda keys: {key: arrays[key] for key in keys})


def save(path: Path, replica: Replica, without: Collection[str] = ()) -> None:
    """Like `write`, for a replica's model file. It reads one part of the model at a time."""
    outline = {key: like for key, like in replica.saved_outline().items() if key not in without}
    _write(path, outline, replica.read_saved)


def _write(path: Path, outline: Named, read_part: Callable[[list[str]], Named]) -> None:
    dtypes = {key: _DTYPES["C64"] if like.dtype.kind == "c" else like.dtype for key, like in outline.items()}
    header, end = {}, 0
    # Wider types come first, so that every tensor is aligned.
    for key, dtype in sorted(dtypes.items(), key=lambda item: -item[1].itemsize):
        offsets = [end, end := end + outline[key].size * dtype.itemsize]
        header[key] = {"dtype": _NAMES[dtype], "shape": outline[key].shape, "data_offsets": offsets}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)

    def contents() -> Iterator[Any]:
        yield len(text).to_bytes(8, "little") + text
        for part in in_parts(outline, header):
            for key, array in read_part(part).items():
                yield _tree.bytes_of(array.astype(dtypes[key], copy=False))

    while True:
        try:
            return write_atomically(path, contents())
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            warn(
                "unsaved-model",
                f"the trained model cannot be saved yet: {error.strerror}",
                hint=f"free some space in {path.parent}",
            )
        time.sleep(1)


def load_into(replica: Replica, path: Path, required: list[str], hint: str = _INIT_HINT) -> None:
    """Loads a file that has the required tensors, and none that the model lacks."""
    try:
        stored = replica.with_own_names(read(path))
    except READ_ERRORS as error:
        raise refused(f"cannot read the model in {path}: {error}", hint=hint) from error
    # A file of `windlass describe` also has the state that the servers give to scripts.
    stored.pop("windlass.state", None)
    own = replica.outline() | replica.read(replica.local)
    # torch.compile adds this to every name.
    stored = {name if name in own else name.replace("_orig_mod.", ""): a for name, a in stored.items()}
    saved = replica.saved_outline().keys()
    known = own.keys() | saved | replica.tables.saved_names
    problems = [f"has the tensor {name}, which the model lacks" for name in stored if name not in known]
    # No model file has the buffers that are not persistent.
    problems += [f"lacks the tensor {name}" for name in required if name in saved and name not in stored]
    loaded = {name: _as_complex(stored[name], like) for name, like in own.items() if name in stored}
    problems += [
        f"has {name} of shape {list(array.shape)}, but the model expects {list(own[name].shape)}"
        for name, array in loaded.items()
        if array.shape != own[name].shape
    ]
    if problems:
        raise refused(f"{path} {problems[0]}", hint=hint)
    for part in in_parts(own, loaded):
        replica.write({name: loaded[name] for name in part})


def _as_complex(array: NDArray[Any], like: NDArray[Any]) -> NDArray[Any]:
    """Converts pairs of floats, as the servers store them, if the model's tensor is complex."""
    is_pairs = like.dtype.kind == "c" and array.shape == (*like.shape, 2)
    return array[..., 0] + 1j * array[..., 1] if is_pairs else array


def read(path: Path) -> Named:
    """Maps a file into memory. Raises one of `READ_ERRORS` if it is missing or damaged."""
    data = np.memmap(path, np.uint8, "c")
    start = 8 + int.from_bytes(data[:8].tobytes(), "little")
    header = json.loads(data[8:start].tobytes())
    if not isinstance(header, dict):
        raise ValueError("its header is not a JSON object")
    header.pop("__metadata__", None)
    arrays: Named = {}
    for name, entry in header.items():
        begin, end = entry["data_offsets"]
        if not 0 <= begin <= end <= len(data) - start:
            raise ValueError(f"the tensor {name} lies outside the file")
        raw = np.asarray(data[start + begin : start + end])
        if entry["dtype"] == "BF16":
            arrays[name] = (raw.view(np.uint16).astype(np.uint32) << 16).view(np.float32)
        else:
            arrays[name] = raw.view(_DTYPES[entry["dtype"]])
        arrays[name] = arrays[name].reshape(entry["shape"])
        if list(arrays[name].shape) != entry["shape"]:
            raise ValueError(f"the tensor {name} has the invalid shape {entry['shape']}")
    return arrays
