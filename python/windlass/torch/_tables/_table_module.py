"""What `Embedding` and `EmbeddingBag` have in common: arguments, saving and loading."""

import contextlib
import contextvars
import math
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal, Self

import numpy as np
import torch
from torch import nn

from ..._errors import refused, with_hint
from ..._state._table import OPTIMIZERS, TENSORS, Table, Tensors
from .._compat import version_of
from . import _arguments
from ._row_gradients import RowGradients

# All modules of this process.
live: "weakref.WeakSet[TableModule]" = weakref.WeakSet()
_row_format = contextvars.ContextVar("row_format", default="sparse")
# A dense matrix is filled this many elements at a time, so that its lookups take little extra memory.
_DENSE_BLOCK_ELEMENTS = 1 << 22


@contextlib.contextmanager
def saving_rows(row_format: Literal["none", "dense"]) -> Iterator[None]:
    """Makes `state_dict()` omit the tables, or save them as `nn.Embedding` does."""
    token = _row_format.set(row_format)
    try:
        yield
    finally:
        _row_format.reset(token)


class TableModule(nn.Module):
    """A module with an embedding table. `Embedding` documents the arguments."""

    # The table's index in `gradients`, which the modules that share a proxy also share.
    slot = 0

    def __init__(
        self,
        num: int | None = None,
        dim: int | None = None,
        padding_idx: int | None = None,
        max_norm: float | None = None,
        norm_type: float = 2.0,
        scale_grad_by_freq: bool = False,
        sparse: bool = False,
        _weight: torch.Tensor | None = None,
        _freeze: bool = False,
        device: torch.types.Device = None,
        dtype: torch.dtype | None = None,
        *,
        num_embeddings: int | None = None,
        embedding_dim: int | None = None,
        optimizer: Literal["sgd", "adagrad", "row-adagrad", "adam", "adamw"] | None = None,
        lr: float | None = None,
        weight_decay: float | None = None,
        init_range: float = 0.05,
        admit_after: int = 1,
        expire_after: int | None = None,
        max_rows: int | None = None,
    ) -> None:
        super().__init__()
        num = _arguments.either(num=num, num_embeddings=num_embeddings)
        dim = _arguments.either(dim=dim, embedding_dim=embedding_dim)
        _arguments.reject_unsupported(max_norm, scale_grad_by_freq, device, dtype)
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
        settings = {name: _arguments.count(name, value) for name, value in counts.items()}
        self.num_embeddings, self.embedding_dim = _arguments.count("num", num), int(dim)
        self.padding_idx = _arguments.padding_id(padding_idx, self.num_embeddings)
        self.optimizer, self.lr, self.weight_decay = optimizer, lr, weight_decay
        self.max_norm, self.norm_type = max_norm, norm_type
        self.scale_grad_by_freq, self.sparse = scale_grad_by_freq, sparse
        seed = torch.randint(1 << 62, (), device="cpu").numpy()
        self.table = Table(
            settings | {"init_range": float(init_range)}, {"weight": np.empty((0, dim)), "seed": seed}
        )
        self.gradients = RowGradients(self.embedding_dim)
        self.proxy = nn.Parameter(torch.zeros(2, device=device, dtype=dtype), requires_grad=not _freeze)
        if _weight is not None:
            if num not in (None, len(_weight)):
                raise ValueError(f"_weight has {len(_weight)} rows, but the table has {num}")
            self._load({"weight": _weight})
            self.to(_weight.device, _weight.dtype)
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
            Refused: If the row of `padding_idx` is not zero.

        Example:
            words = windlass.torch.Embedding.from_pretrained(vectors, freeze=False)
        """
        options.setdefault("device", embeddings.device)
        module = cls(
            options.pop("num", len(embeddings) if ids is None else None), embeddings.shape[-1], **options
        )
        module._load({"weight": embeddings} | ({} if ids is None else {"ids": torch.as_tensor(ids)}))
        return module.requires_grad_(not freeze)

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        if len(self.gradients.dims) > 1 and requires_grad != self.proxy.requires_grad:
            raise refused(
                "the tables of an EmbeddingCollection share one parameter, so they can only be frozen "
                "together",
                hint="freeze the table before you create the collection, or freeze the whole collection",
            )
        return super().requires_grad_(requires_grad)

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

    def use_proxy(self, proxy: nn.Parameter, gradients: RowGradients, slot: int) -> None:
        """Internal: replaces the proxy with one that other tables share."""
        self.proxy, self.gradients, self.slot = proxy, gradients, slot
        self._register()

    def before_lookup(self) -> None:
        """Internal: checks the proxy, and prepares it for a backward pass."""
        proxy = self.proxy
        if version_of(proxy) != self._proxy_version or any(proxy.tolist()):
            raise refused(
                "the script changed the parameter of an embedding table in place, as an initializer or a "
                "moving average does, which cannot reach its rows",
                hint='skip the parameters whose names end with "proxy", and set the rows with init_range=, '
                "from_pretrained() or load_state_dict()",
            )
        if proxy.requires_grad and torch.is_grad_enabled():
            self.gradients.before_forward(proxy)

    def _load(self, tensors: dict[str, torch.Tensor]) -> None:
        arrays = {
            k: (t.float() if t.is_floating_point() else t).numpy(force=True) for k, t in tensors.items()
        }
        weight = arrays["weight"]
        # A table's own `state_dict` has a seed, and has never used such a row.
        if self.padding_idx is not None and "seed" not in arrays and weight.ndim:
            ids = arrays.get("ids", np.arange(len(weight)))
            if ids.shape == weight.shape[:1] and weight[ids == self.padding_idx].any():
                raise refused(
                    "the loaded row of padding_idx is not zero, but a table always reads that id as zeros",
                    hint="set the row to zero, or remove padding_idx=",
                )
        self.table.load(arrays)

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        if (row_format := _row_format.get()) != "none":
            tensors = self._dense_tensors(prefix) if row_format == "dense" else self.table.tensors()
            destination.update({prefix + key: torch.from_numpy(array) for key, array in tensors.items()})

    def _dense_tensors(self, prefix: str) -> Tensors:
        if self.num_embeddings is None:
            raise refused(
                f"{prefix}weight cannot be a dense matrix, because its table accepts any 64-bit id",
                hint="pass num_embeddings= to the table, or use the ids and weight in its state_dict()",
            )
        weight = np.empty((self.num_embeddings, self.embedding_dim), np.float32)
        block_rows = _DENSE_BLOCK_ELEMENTS // self.embedding_dim
        for start in range(0, len(weight), block_rows):
            block = weight[start : start + block_rows]
            block[:] = self.table.lookup(np.arange(start, start + len(block))).reshape(block.shape)
        if self.padding_idx is not None:
            weight[self.padding_idx] = 0
        return {"weight": weight}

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


def share_proxy(modules: Sequence[TableModule]) -> None:
    """Ties the proxies of distinct modules, since most of a table's cost per step is that of its proxy."""
    gradients = RowGradients(*(module.embedding_dim for module in modules))
    proxy = nn.Parameter(torch.zeros_like(modules[0].proxy))
    for slot, module in enumerate(modules):
        module.use_proxy(proxy, gradients, slot)


def by_proxy(modules: Iterable[TableModule]) -> list[list[TableModule]]:
    """Groups the modules that share a proxy."""
    groups: dict[RowGradients, list[TableModule]] = {}
    for module in modules:
        groups.setdefault(module.gradients, []).append(module)
    return list(groups.values())
