"""Sums sparse tensors, such as the gradients of `nn.Embedding(sparse=True)`."""

from collections.abc import Sequence

import torch
from torch import Tensor

from ._collectives import Call
from ._memory import read, writing


def can_sum_sparse(tensors: Sequence[Tensor]) -> bool:
    """Whether this is one tensor in COO format on the CPU."""
    return len(tensors) == 1 and tensors[0].is_sparse and tensors[0].is_cpu


def sum_sparse(call: Call, tensor: Tensor) -> None:
    """Replaces a tensor with its sum over all ranks."""
    # The tensor gets new indices and values, which the script could not modify if they were for inference.
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        own = tensor.coalesce()
        count = torch.tensor([len(own.values())])
        rows = _concatenate(call, count, [1] * len(call.ranks)).tolist()
        indices, values = (_concatenate(call, part, rows) for part in (own.indices().t(), own.values()))
        total = torch.sparse_coo_tensor(indices.t(), values, tensor.shape, check_invariants=True)
        tensor.copy_(total.coalesce())


def _concatenate(call: Call, own: Tensor, rows: Sequence[int]) -> Tensor:
    whole = own.new_empty(sum(rows), *own.shape[1:])
    with writing(*whole.split_with_sizes(rows)) as parts:
        call.gather(parts, read(own))
    return whole
