"""What `Embedding` and `EmbeddingBag` have in common: lookups, saving and loading."""

import contextlib
import contextvars
import math
import operator
import weakref
from collections.abc import Iterator
from typing import Any, Literal, Self

import numpy as np
import torch
from torch import nn

from ..._errors import refused, warn, with_hint
from ..._state._table import OPTIMIZERS, TENSORS, Ids, Table
from .._compat import version_of
from ._row_gradients import RowGradients

# All modules of this process.
live: "weakref.WeakSet[TableModule]" = weakref.WeakSet()
_saves_rows = contextvars.ContextVar("saves_rows", default=True)


@contextlib.contextmanager
def without_rows() -> Iterator[None]:
    """Makes `state_dict()` leave out the tables, which it would have to download."""
    token = _saves_rows.set(False)
    try:
        yield
    finally:
        _saves_rows.reset(token)


class TableModule(nn.Module):
    """A module with an embedding table. `Embedding` documents the arguments."""

    def __init__(
        self,
        num: int | None = None,
        dim: int | None = None,
        padding_idx: int | None = None,
        *,
        optimizer: Literal["sgd", "adagrad", "row-adagrad", "adam"] | None = None,
        lr: float | None = None,
        weight_decay: float | None = None,
        init_range: float = 0.05,
        admit_after: int = 1,
        expire_after: int | None = None,
        max_rows: int | None = None,
    ) -> None:
        super().__init__()
        if dim is None:
            raise TypeError(
                with_hint("dim is missing", hint=f"write {type(self).__name__}(dim=16), for example")
            )
        if optimizer is not None and optimizer not in OPTIMIZERS:
            raise ValueError(f"optimizer is {optimizer!r}, but it must be one of {', '.join(OPTIMIZERS)}")
        for name, value in {"lr": lr, "weight_decay": weight_decay, "init_range": init_range}.items():
            if value is not None and not 0 <= value < math.inf:
                raise ValueError(f"{name} is {value}, but it must be finite and at least 0")
        counts = {"dim": dim, "admit_after": admit_after, "expire_after": expire_after, "max_rows": max_rows}
        settings = {name: _count(name, value) for name, value in counts.items()}
        self.num_embeddings, self.embedding_dim = _count("num", num), int(dim)
        self.padding_idx = _padding_id(padding_idx, self.num_embeddings)
        self.optimizer, self.lr, self.weight_decay = optimizer, lr, weight_decay
        seed = torch.randint(1 << 62, (), device="cpu").numpy()
        self.table = Table(
            settings | {"init_range": float(init_range)}, {"weight": np.empty((0, dim)), "seed": seed}
        )
        self.gradients = RowGradients(self.embedding_dim)
        self.proxy = nn.Parameter(torch.zeros(2))
        self._register()

    @classmethod
    def from_pretrained(
        cls, embeddings: torch.Tensor, freeze: bool = True, *, ids: torch.Tensor | None = None, **options: Any
    ) -> Self:
        """Creates a table with the given rows.

        Args:
            embeddings: A matrix with one row per id.
            freeze: Pass False to train the rows.
            ids: The id of each row. By default, the rows are numbered from 0.
            **options: Other arguments of the constructor.

        Returns:
            The new module.

        Raises:
            ValueError: If the shapes do not match, or an id occurs twice.

        Example:
            words = windlass.torch.Embedding.from_pretrained(vectors, freeze=False)
        """
        module = cls(
            options.pop("num", len(embeddings) if ids is None else None), embeddings.shape[-1], **options
        )
        module._load({"weight": embeddings} | ({} if ids is None else {"ids": torch.as_tensor(ids)}))
        return module.requires_grad_(not freeze)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)  # type: ignore[no-untyped-call]
        self._register()

    def _register(self) -> None:
        live.add(self)
        self._proxy_version = version_of(self.proxy)

    def __getattr__(self, name: str) -> Any:
        if name == "weight":
            hint = "call the module to read rows, and use init_range= or from_pretrained() to initialize them"
            raise AttributeError(with_hint("an embedding table has no weight matrix", hint=hint))
        return super().__getattr__(name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "weight":
            hint = "use from_pretrained() to initialize the rows, and the same module twice to share them"
            raise AttributeError(with_hint("an embedding table has no weight matrix", hint=hint))
        super().__setattr__(name, value)

    def extra_repr(self) -> str:
        return f"{self.num_embeddings}, {self.embedding_dim}"

    def _lookup(self, input: torch.Tensor) -> torch.Tensor:
        """Returns the row of each id, in a further dimension."""
        if not isinstance(input, torch.Tensor) or input.dtype not in (torch.int32, torch.int64, torch.uint64):
            found = input.dtype if isinstance(input, torch.Tensor) else type(input).__name__
            raise TypeError(f"the ids must be a tensor of int32, int64 or uint64, but got {found}")
        # PyTorch 2.6 lacks is_exporting().
        if torch.jit.is_tracing() or getattr(torch.compiler, "is_exporting", bool)():  # type: ignore[attr-defined, no-untyped-call]
            raise refused(
                "an embedding table cannot be traced or exported",
                hint="copy the rows from its state_dict() into a torch.nn.Embedding",
            )
        ids, proxy = input.cpu().numpy().astype(np.int64, order="C"), self.proxy
        if self.num_embeddings is not None and (outside := ids.view(np.uint64) >= self.num_embeddings).any():
            problem = f"the id {ids[outside][0]} is out of range for a table of {self.num_embeddings} rows"
            raise IndexError(with_hint(problem, hint="pass num=None to allow any id"))
        if version_of(proxy) != self._proxy_version or any(proxy.tolist()):
            warn(
                "the script changes its parameters in place, which has no effect on embedding tables",
                hint="rows change only through optimizer.step() and load_state_dict()",
            )
        if proxy.requires_grad and torch.is_grad_enabled():
            self.gradients.before_forward(proxy)
        rows: torch.Tensor = _Lookup.apply(proxy, self, ids)  # type: ignore[no-untyped-call]
        return rows

    def _load(self, tensors: dict[str, torch.Tensor]) -> None:
        arrays = {
            k: (t.float() if t.is_floating_point() else t).numpy(force=True) for k, t in tensors.items()
        }
        self.table.load(arrays)
        if self.padding_idx is not None:
            ids = arrays.get("ids", np.arange(len(arrays["weight"])))
            if arrays["weight"][ids == self.padding_idx].any():
                warn(
                    "the loaded row of padding_idx is ignored, because that id always reads as zeros",
                    hint="set the row to zero, or remove padding_idx=",
                )

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        if _saves_rows.get():
            destination.update({prefix + key: torch.from_numpy(a) for key, a in self.table.tensors().items()})

    def _load_from_state_dict(
        self,
        state_dict: dict[str, Any],
        prefix: str,
        local_metadata: Any,
        strict: bool,
        missing_keys: list[str],
        unexpected_keys: list[str],
        error_msgs: list[str],
    ) -> None:
        own = {key.removeprefix(prefix): value for key, value in state_dict.items() if key.startswith(prefix)}
        # A model that was exported from a checkpoint has the proxy, like every variable of the servers.
        unexpected_keys += [prefix + key for key in own if key not in (*TENSORS, "proxy")]
        if "weight" not in own:
            return missing_keys.append(prefix + "weight")
        try:
            self._load({key: own[key] for key in TENSORS if key in own})
        except ValueError as error:
            error_msgs.append(f"cannot load the embedding table {prefix.removesuffix('.')!r}: {error}")


class _Lookup(torch.autograd.Function):
    """Makes the rows depend on the proxy, so that a backward pass reaches them."""

    @staticmethod
    def forward(ctx: Any, proxy: torch.Tensor, module: TableModule, ids: Ids) -> torch.Tensor:
        ctx.module, ctx.ids = module, ids.reshape(-1)
        rows = module.table.lookup(ctx.ids).reshape(*ids.shape, module.embedding_dim)
        if module.padding_idx is not None:
            rows[ids == module.padding_idx] = 0
        return torch.from_numpy(rows).to(proxy)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        module, ids = ctx.module, ctx.ids
        rows = gradient.float().contiguous().numpy(force=True).reshape(-1, module.embedding_dim)
        if module.padding_idx is not None:
            ids, rows = ids[ids != module.padding_idx], rows[ids != module.padding_idx]
        module.gradients.add(ids, rows)
        # The sign tells `RowGradients` that only lookups have used the proxy.
        return gradient.new_full((2,), -0.0), None, None


def _count(name: str, value: Any) -> int | None:
    if value is not None and (not hasattr(value, "__index__") or value < 1):
        raise ValueError(f"{name} is {value!r}, but it must be a positive integer")
    return None if value is None else operator.index(value)


def _padding_id(index: int | None, num: int | None) -> int | None:
    """Returns the id as an int64. With `num`, a negative index counts from the end, as in PyTorch."""
    if index is None:
        return None
    if num is None:
        return (operator.index(index) + (1 << 63)) % (1 << 64) - (1 << 63)
    if not -num <= index < num:
        raise ValueError(f"padding_idx is {index}, but the table has {num} rows")
    return index % num
