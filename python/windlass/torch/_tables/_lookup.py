"""Looks up rows in one or more tables, as a single operation of autograd."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from ..._errors import refused, with_hint
from ..._state._table import Ids, lookup_all
from .._transfer import download, upload
from ._table_module import TableModule, by_proxy

_ID_DTYPES = (torch.int32, torch.int64, torch.uint64)


def lookup(modules: Sequence[TableModule], inputs: Sequence[torch.Tensor]) -> tuple[torch.Tensor, ...]:
    """Returns for each module the row of each id of its input, in a further dimension."""
    # PyTorch 2.6 lacks is_exporting().
    if torch.jit.is_tracing() or getattr(torch.compiler, "is_exporting", bool)():  # type: ignore[attr-defined, no-untyped-call]
        raise refused(
            "an embedding table cannot be traced or exported",
            hint="load windlass.torch.dense_state_dict() into a model with torch.nn.Embedding",
        )
    for input in inputs:
        _check_type(input)
    on_host = download(inputs, lambda input: input)
    ids = [_checked_ids(own, module.num_embeddings) for module, own in zip(modules, on_host, strict=True)]
    owners = [sharing[0] for sharing in by_proxy(modules)]
    for module in owners:
        module.before_lookup()
    rows: tuple[torch.Tensor, ...] = _Lookup.apply(modules, ids, owners, *(m.proxy for m in owners))  # type: ignore[no-untyped-call]
    return rows


def _check_type(input: Any) -> None:
    if not isinstance(input, torch.Tensor) or input.dtype not in _ID_DTYPES:
        found = input.dtype if isinstance(input, torch.Tensor) else type(input).__name__
        raise TypeError(f"the ids must be a tensor of int32, int64 or uint64, but got {found}")


def _checked_ids(input: torch.Tensor, num: int | None) -> Ids:
    ids = input.numpy().astype(np.int64, order="C")
    if num is not None and np.count_nonzero(outside := ids.view(np.uint64) >= num):
        problem = f"the id {ids[outside][0]} is out of range for a table of {num} rows"
        raise IndexError(with_hint(problem, hint="pass num=None to allow any id"))
    return ids


def _like(proxy: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
    """Returns the rows with the proxy's device and dtype, without waiting for a GPU."""
    if proxy.is_cpu:
        return rows.to(proxy)
    upload([on_gpu := proxy.new_empty(rows.shape)], [rows])
    return on_gpu


class _Lookup(torch.autograd.Function):
    """The operation that makes the rows depend on the proxies, so that a backward pass reaches them."""

    @staticmethod
    def forward(
        ctx: Any,
        modules: Sequence[TableModule],
        ids: list[Ids],
        owners: list[TableModule],
        *proxies: torch.Tensor,
    ) -> tuple[torch.Tensor, ...]:
        """`owners` has a module for each proxy."""
        ctx.modules, ctx.ids, ctx.owners = modules, [own.reshape(-1) for own in ids], owners
        # With a gradient of zeros, the optimizer would step rows that the loss does not use.
        ctx.set_materialize_grads(False)
        proxy_of = {owner.gradients: proxy for owner, proxy in zip(owners, proxies, strict=True)}
        found, outputs, frozen = lookup_all([module.table for module in modules], ctx.ids), [], []
        for module, own, flat in zip(modules, ids, found, strict=True):
            rows, proxy = flat.reshape(*own.shape, module.embedding_dim), proxy_of[module.gradients]
            if module.padding_idx is not None:
                rows[own == module.padding_idx] = 0
            outputs.append(_like(proxy, torch.from_numpy(rows)))
            if not proxy.requires_grad:
                frozen.append(outputs[-1])
        ctx.mark_non_differentiable(*frozen)
        return tuple(outputs)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> tuple[torch.Tensor | None, ...]:
        on_host = iter(download([gradient for gradient in gradients if gradient is not None]))
        for module, ids, gradient in zip(ctx.modules, ctx.ids, gradients, strict=True):
            if gradient is None:
                continue
            rows = next(on_host).float().contiguous().resolve_neg().numpy().reshape(-1, module.embedding_dim)
            if module.padding_idx is not None:
                ids, rows = ids[ids != module.padding_idx], rows[ids != module.padding_idx]
            module.gradients.add(module.slot, ids, rows)
        # The sign tells `RowGradients` that only lookups have used the proxy.
        return None, None, None, *(owner.proxy.new_full((2,), -0.0) for owner in ctx.owners)
