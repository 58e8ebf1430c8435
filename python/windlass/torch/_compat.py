"""Every use of a private name of PyTorch. tests/python/test_torch_contract.py checks the behavior of each.

If PyTorch renames one, a function here either raises, or gives an answer that costs only speed or a warning.
"""

import functools
import operator
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain, repeat
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, SequentialLR
from torch.utils.data import IterableDataset

from .._errors import warn

# The oldest and newest versions of `scripts/test.sh --all pytorch`.
OLDEST_TESTED, NEWEST_TESTED = (2, 4), (2, 16)

LoaderIterator = torch.utils.data.dataloader._BaseDataLoaderIter
# Private functions that `_patches` replaces, each as its owner and its name. The first is new in 2.6.
TOTAL_NORM = clip_grad, "_get_total_norm"
NEXT_INDICES = LoaderIterator, "_next_index"
# An optimizer calls this once it can take hooks, also after it has been copied or unpickled.
OPTIMIZER_READY = Optimizer, "_patch_step_function"
START_PROCESSES = torch.utils.data.dataloader._MultiProcessingDataLoaderIter, "__init__"
DDP_PRE_FORWARD = DistributedDataParallel, "_pre_forward"
NEW_GROUP = getattr(torch.distributed, "distributed_c10d", None), "_new_process_group_helper"
# torch.compile puts this before the name of every parameter.
COMPILED_PREFIX = "_orig_mod."
# What `backward_pass_id` returns outside a backward pass.
NO_BACKWARD_PASS = -1
_REGISTRIES = "_modules", "_parameters", "_buffers"
_registries_of = operator.itemgetter(*_REGISTRIES)
_gradient_hooks_of = operator.attrgetter("_post_accumulate_grad_hooks")


def warn_if_untested() -> None:
    """Warns if the contract tests have not run on this version of PyTorch."""
    if not OLDEST_TESTED <= tuple(map(int, torch.__version__.split(".")[:2])) <= NEWEST_TESTED:
        warn(
            "untested-pytorch",
            f"Windlass has not been tested with PyTorch {torch.__version__}",
            hint="install a version from {}.{} to {}.{}".format(*OLDEST_TESTED, *NEWEST_TESTED),
        )


def version_of(tensor: torch.Tensor) -> int:
    """Returns a number that every in-place operation on the tensor increases."""
    return 0 if tensor.is_inference() else tensor._version


def versions_of(tensors: Sequence[torch.Tensor | None]) -> list[int]:
    """Like `version_of` for each, with 0 for None."""
    try:
        return list(map(getattr, tensors, repeat("_version"), repeat(0)))
    except RuntimeError:
        return [0 if tensor is None else version_of(tensor) for tensor in tensors]


def local_parts(tensors: Sequence[Any]) -> list[Any]:
    """Returns this process's shard of each DTensor, and anything else as it is."""
    return list(map(getattr, tensors, repeat("_local_tensor"), tensors))


def is_plain(value: Any) -> bool:
    """Whether this is an ordinary tensor. One that `torch.func` has wrapped cannot be read afterward."""
    return type(value) is torch.Tensor and not torch._C._functorch.is_functorch_wrapped_tensor(value)


def owns_memory(gradient: torch.Tensor) -> bool:
    """Whether it is certain that no other tensor uses the memory of a gradient.

    Autograd may store a view as the gradient, whose memory then also belongs to the gradient of another
    parameter or of an activation.
    """
    use_count = getattr(torch._C, "_storage_Use_Count", None)
    if use_count is None or type(gradient) is not torch.Tensor or gradient.layout != torch.strided:
        return False
    storage = gradient.untyped_storage()
    # The two references are those of `gradient` and of `storage`.
    return bool(use_count(storage._cdata) <= 2)


def gradient_hook_count(parameters: Iterable[torch.Tensor]) -> int | None:
    """Returns how many hooks run after the parameters' gradients are accumulated, if that is known."""
    try:
        return sum(map(len, filter(None, map(_gradient_hooks_of, parameters))))
    except AttributeError:
        return None


def stream_query(device: torch.device) -> Callable[[], Any] | None:
    """Returns a native function that identifies the device's current stream, if there is one."""
    query = getattr(torch._C, f"_{device.type}_getCurrentStream", None)
    return None if query is None else functools.partial(query, device.index)


def stream_of(device: torch.device, identity: tuple[int, int, int]) -> Any:
    """Returns the stream that a `stream_query` has identified."""
    number, index, kind = identity
    return torch.get_device_module(device).Stream(stream_id=number, device_index=index, device_type=kind)


def flattened(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Joins dense tensors in one dimension, without a call from Python for each. One alone is not copied."""
    with torch._C._DisableAutocast():
        flat: torch.Tensor = torch._utils._flatten_dense_tensors(tensors)  # type: ignore[no-untyped-call]
    return flat


def concatenated(vectors: list[torch.Tensor]) -> torch.Tensor:
    """Like `torch.cat`, which rejects some types under autocast."""
    with torch._C._DisableAutocast():
        return torch.cat(vectors)


def unflattened(flat: torch.Tensor, like: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns views of a flat tensor with the shapes of these, none of which may be empty."""
    return list(torch._utils._unflatten_dense_tensors(flat, like))  # type: ignore[no-untyped-call]


def broadcast_coalesced(tensors: list[torch.Tensor], bucket_bytes: int) -> None:
    """Broadcasts rank 0's tensors in buckets, as DDP does with a model's buffers."""
    group: Any = torch.distributed.group.WORLD
    torch.distributed._broadcast_coalesced(group, tensors, bucket_bytes, 0)


def copy_each(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Like `copy_` for each pair, with few kernels on a GPU."""
    torch._foreach_copy_(list(targets), list(sources))


def entry_lister(roots: Sequence[nn.Module]) -> Callable[[], list[Any]] | None:
    """Returns a function that lists the modules' submodules, parameters and buffers, and their names.

    It runs no Python code for a module. There is none if a module keeps or lists those in its own way.
    """
    attributes = [vars(module) for root in roots for module in root.modules()]
    methods = ("named_parameters", "named_buffers")
    if any(getattr(type(root), name) is not getattr(nn.Module, name) for root in roots for name in methods):
        return None
    if not all(isinstance(own.get(name), dict) for own in attributes for name in _REGISTRIES):
        return None

    def list_entries() -> list[Any]:
        registries = list(filter(None, chain.from_iterable(map(_registries_of, attributes))))
        return [*chain.from_iterable(registries), *chain.from_iterable(map(dict.values, registries))]

    return list_entries


def backward_pass_id() -> int:
    """Identifies the backward pass in progress. Reentrant activation checkpointing nests them."""
    return torch._C._current_graph_task_id()


def is_in_autograd_function() -> bool:
    """Whether the `forward` of a custom `torch.autograd.Function` is running."""
    return not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())


def is_summed(node: Any) -> bool:
    """Whether an autograd node is a loss function with `reduction="sum"`, which it stores as 2."""
    return getattr(node, "_saved_reduction", None) == 2


def averaged_elements(node: Any) -> int | None:
    """Returns the number of elements, if an autograd node is a `mean()` or a loss function that takes one."""
    if node.name() == "MeanBackward0":
        return getattr(node, "_saved_self_sym_numel", None)
    target = getattr(node, "_saved_target", None) if getattr(node, "_saved_reduction", None) == 1 else None
    return None if target is None else int(target.numel())


def constant_factor(node: Any) -> float | None:
    """Returns the factor of an autograd node that only adds its inputs, or scales one by a constant."""
    kind = node.name().partition("Backward")[0]
    if kind in ("Add", "Sub", "Neg"):
        return 1
    has_gradient = [child is not None for child, _ in node.next_functions]
    if kind not in ("Mul", "Div") or sum(has_gradient) != 1 or kind == "Div" and not has_gradient[0]:
        return None
    constant = getattr(node, "_saved_other" if has_gradient[0] else "_saved_self", None)
    if type(constant) is torch.Tensor and constant.numel() == 1:
        constant = constant.item()
    if not isinstance(constant, int | float) or not constant:
        return None
    return constant if kind == "Mul" else 1 / constant


def has_unequal_weights(node: Any) -> bool:
    """Whether an autograd node is a mean cross-entropy with class weights, or with ignored targets."""
    if not hasattr(type(node), "_saved_total_weight") or node._saved_reduction != 1:
        return False
    return node._saved_weight is not None or float(node._saved_total_weight) != node._saved_target.numel()


def is_constructed(module: nn.Module) -> bool:
    """Whether `nn.Module.__init__` has run."""
    return "_modules" in vars(module)


def parts_of(scheduler: LRScheduler) -> list[LRScheduler]:
    """Returns the schedulers that this one combines."""
    is_combined = isinstance(scheduler, (ChainedScheduler, SequentialLR))
    return list(vars(scheduler)["_schedulers"] if is_combined else getattr(scheduler, "_schedulers", ()))


def run_last(optimizer: Optimizer, hook: Callable[..., None]) -> None:
    """Moves one of the hooks that follow an optimizer's step behind the others."""
    hooks: Any = optimizer._optimizer_step_post_hooks
    for key in [key for key, own in hooks.items() if own is hook]:
        hooks.move_to_end(key)


def step_hooks_of(optimizer: Optimizer) -> Collection[Any] | None:
    """Returns the hooks that precede an optimizer's step, or None if it cannot take any yet."""
    hooks = vars(optimizer).get("_optimizer_step_pre_hooks")
    return None if hooks is None else hooks.values()


def mark_stepped(optimizer: Optimizer) -> None:
    """Sets the flag that schedulers check to see whether the optimizer has stepped."""
    vars(optimizer)["_opt_called"] = True


def last_milestone(scheduler: Any) -> int:
    """Returns the step at which a `SequentialLR` begins its last schedule."""
    return max(scheduler._milestones, default=0)


def step_attributes(optimizer: Optimizer, replacement: Callable[[Any], Any]) -> dict[str, Any]:
    """Returns the instance attributes that make `optimizer.step(closure)` call `replacement`."""

    def step(closure: Any = None) -> Any:
        mark_stepped(optimizer)
        return replacement(closure)

    # Otherwise a scheduler would try to wrap step() to set that flag, which works only on a bound method.
    vars(step)["_wrapped_by_lr_sched"] = True
    # Otherwise GradScaler would rely on a fused optimizer to unscale the gradients.
    return {"step": step, "_step_supports_amp_scaling": False}


def position_of(iterator: LoaderIterator) -> tuple[Any, int]:
    """Returns the dataset of a DataLoader's iterator, and the batches that it has yielded in this epoch."""
    return iterator._dataset, iterator._num_yielded


def index_source_of(iterator: LoaderIterator) -> Any:
    """Returns this epoch's iterator over the indices of each batch, or None if batches have no indices."""
    has_indices = iterator._auto_collation and not isinstance(iterator._dataset, IterableDataset)
    return iterator._sampler_iter if has_indices else None


def sampler_of(iterator: LoaderIterator) -> Any:
    """Returns the batch sampler of an iterator's DataLoader, or its sampler if it does not batch."""
    return iterator._index_sampler


def uses_python_reducer(wrapper: DistributedDataParallel) -> bool:
    """Whether DDP averages gradients in compiled code, instead of in buckets."""
    return bool(wrapper._use_python_reducer)


def set_reducer_group(wrapper: DistributedDataParallel, group: torch.distributed.ProcessGroup) -> None:
    """Makes DDP use this group to agree on its buckets and its unused parameters."""
    wrapper.reducer._update_process_group(group)


def is_in_join(wrapper: DistributedDataParallel) -> bool:
    """Whether the script has used DDP's `join()` for uneven inputs."""
    return bool(wrapper._join_config.enable)


def stop_persistent_workers(loader: Any) -> None:
    """Makes the next epoch of a DataLoader start new processes, with new seeds."""
    if getattr(loader, "persistent_workers", False):
        loader._iterator = None


def is_batch_norm(module: torch.nn.Module) -> bool:
    """Whether a module normalizes with the statistics of its batch."""
    return isinstance(module, torch.nn.modules.batchnorm._BatchNorm)
