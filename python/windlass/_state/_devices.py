"""Moves the script's PyTorch state between the host and whichever devices this process uses.

A GPU here is any device other than the CPU. Nothing in this module initializes one, or imports PyTorch.
"""

import functools
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

# A tensor that has been loaded onto the CPU names the GPU that it was saved from in this attribute.
SAVED_FROM = "windlass_saved_from"
# These choose the implementation of an optimizer, which depends on the device.
_IMPLEMENTATION_OPTIONS = ("capturable", "foreach", "fused")

_model_gpus: list[Any] = []
_download: Callable[[list[Any]], list[Any]] | None = None


def register(model_devices: Iterable[Any], download: Callable[[list[Any]], list[Any]]) -> None:
    """Records where the model is, and the adapter's function that copies many tensors with one wait."""
    global _download
    _model_gpus[:] = [device for device in dict.fromkeys(model_devices) if device.type != "cpu"]
    _download = download


def initialized_gpus() -> dict[str, list[Any]]:
    """Returns all GPUs of each type in use: first the model's, then the current one, then the others.

    A position in this order has the same meaning in a process that trains on another GPU.
    """
    if (torch := sys.modules.get("torch")) is None:
        return {}
    found = {}
    for kind in dict.fromkeys([*(device.type for device in _model_gpus), "cuda", "xpu"]):
        module: Any = getattr(torch, kind, None)
        # MPS has a single device, and neither is_initialized() nor current_device().
        if hasattr(module, "get_rng_state") and getattr(module, "is_initialized", lambda: True)():
            indices = [device.index for device in _model_gpus if device.type == kind]
            indices += [getattr(module, "current_device", int)(), *range(module.device_count())]
            found[kind] = [torch.device(kind, index) for index in dict.fromkeys(indices)]
    return found


def may_use_gpus() -> bool:
    """Whether PyTorch has a GPU that it could use, now or later."""
    if (torch := sys.modules.get("torch")) is None or not _knows_accelerator():
        return True
    kind = torch.accelerator.current_accelerator()
    return kind is not None and _has_devices(kind.type)


@functools.cache
def _knows_accelerator() -> bool:
    return bool(sys.modules["torch"].__version__ >= "2.7")


@functools.cache
def _has_devices(kind: str) -> bool:
    return bool(sys.modules["torch"].get_device_module(kind).device_count())


def hardware() -> str:
    """Names the kind of GPU in use, on which the random numbers of a seed depend. It is "" for the CPU."""
    if not (gpus := _used_gpus()):
        return ""
    module = sys.modules["torch"].get_device_module(gpus[0])
    return str(module.get_device_name(gpus[0]) if hasattr(module, "get_device_name") else gpus[0].type)


def is_tensor(value: Any) -> bool:
    """Whether this is a tensor of PyTorch."""
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


def is_dtensor(value: Any) -> bool:
    """Whether this is a distributed tensor. Importing that class takes a second."""
    return type(value).__name__ == "DTensor"


def to_host(tensors: list[Any]) -> list[Any]:
    """Returns dense tensors on the CPU. Those that are there already are not copied."""
    if _download is None or any(type(tensor) is not sys.modules["torch"].Tensor for tensor in tensors):
        return [tensor.cpu() for tensor in tensors]
    return _download(tensors)


def as_array(values: Any) -> NDArray[Any]:
    """Converts labels or indices, which may be a tensor or a list of tensors on any device."""
    if isinstance(values, list | tuple) and values and is_tensor(values[0]) and not values[0].is_cpu:
        values = sys.modules["torch"].stack(values)
    if is_tensor(values):
        values = values.detach().cpu()
        # NumPy has no bfloat16.
        values = (values.double() if values.is_floating_point() else values).numpy()
    return np.asarray(values)


def place(loaded: Any, like: Any) -> Any:
    """Moves each tensor in a result of `_tree.loads` to the device of its counterpart in `like`.

    Without a counterpart, a tensor returns to its GPU if this process uses that, and otherwise to the model.
    """
    if isinstance(loaded, dict):
        own = like if isinstance(like, Mapping) else {}
        return type(loaded)({key: place(item, own.get(key)) for key, item in loaded.items()})
    if type(loaded) in (list, tuple):
        own = dict(enumerate(like)) if isinstance(like, list | tuple) else {}
        return type(loaded)(place(item, own.get(index)) for index, item in enumerate(loaded))
    if not is_tensor(loaded) or type(loaded) is not sys.modules["torch"].Tensor:
        return loaded
    # A CPU tensor of another shape may be only a placeholder.
    if is_tensor(like) and not like.is_meta and (like.shape == loaded.shape or not like.is_cpu):
        return loaded.detach().to(like.device)
    if not hasattr(loaded, SAVED_FROM):
        return loaded
    used = [str(device) for device in _used_gpus()] or ["cpu"]
    return loaded.detach().to(saved if (saved := getattr(loaded, SAVED_FROM)) in used else used[0])


def load_state_dict(owner: Any, loaded: Any) -> None:
    """Calls `owner.load_state_dict` with a state that may have been saved on another device."""
    if (torch := sys.modules.get("torch")) is not None:
        # A scaler is disabled without a GPU, and an enabled one rejects its empty state.
        if isinstance(owner, torch.amp.GradScaler) and not loaded:
            return
        loaded = place(loaded, owner.state_dict() if _used_gpus() else None)
        if isinstance(owner, torch.optim.Optimizer):
            for saved, own in zip(loaded.get("param_groups", ()), owner.param_groups, strict=False):
                saved.update({option: own[option] for option in _IMPLEMENTATION_OPTIONS if option in own})
    owner.load_state_dict(loaded)


def _used_gpus() -> list[Any]:
    """Returns the GPUs that hold any tensor, first those of the model."""
    used = list(_model_gpus)
    for kind, gpus in initialized_gpus().items():
        if allocated := getattr(sys.modules["torch"].get_device_module(kind), "memory_allocated", None):
            used += [gpu for gpu in gpus if gpu not in used and allocated(gpu)]
    return used
