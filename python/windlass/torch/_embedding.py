"""The counterparts of `torch.nn.Embedding` and `EmbeddingBag` whose rows are stored on the servers."""

import sys
from collections.abc import Mapping
from typing import Any, Literal, cast

import torch

from .._errors import refused, with_hint
from .._state import _table
from ._tables import _row_gradients, _row_steps
from ._tables._lookup import lookup
from ._tables._table_module import TableModule, saving_rows, share_proxy

# A model that was pickled with `torch.save(model)` may refer to these modules by their released names.
sys.modules.update({"windlass._table": _table, "windlass.torch._row_gradients": _row_gradients})


class Embedding(TableModule):
    """A table that maps any 64-bit id to a vector, and creates rows as training needs them.

    After `join`, the rows and their optimizer state are on the servers. Without the launcher, the rows and
    their optimizer state are in this process. The module has one small parameter, which stands for the rows
    and must be in the script's optimizer. `optimizer.step()` then updates the rows that have a gradient.

    Args:
        num: If given, ids must be from 0 to `num - 1`. Setting `num` allocates no memory.
        dim: The size of each vector.
        padding_idx: An id that reads as zeros and is never trained.
        max_norm: Must be None, because a lookup never changes rows.
        norm_type: As in PyTorch, this has no effect without `max_norm`.
        scale_grad_by_freq: Must be False.
        sparse: With either value, a step updates only the rows that have a gradient.
        _weight: The initial rows, as in `from_pretrained`.
        _freeze: Whether the rows are excluded from training.
        device: The device of the returned vectors.
        dtype: The dtype of the returned vectors: float32, float16 or bfloat16. The rows are always stored as
            float32.
        num_embeddings: PyTorch's name for `num`.
        embedding_dim: PyTorch's name for `dim`.
        optimizer: The optimizer of the rows. By default, the rows use the script's optimizer with the same
            hyperparameters. The script's optimizer must then be SGD without momentum, Adagrad, Adam or AdamW.
            `"row-adagrad"` stores only one accumulator per row.
        lr: A constant learning rate for the rows. By default, the rows use the learning rate of their
            parameter group.
        weight_decay: The weight decay of the rows that a step updates. The default is the weight decay of the
            parameter group. If `optimizer` is given, the default is instead 0.01 for `"adamw"` and otherwise
            0.
        init_range: Rows start uniformly distributed between `-init_range` and `init_range`.
        admit_after: An id gets a row only once it has occurred in this many steps.
        expire_after: An id is forgotten after this many consecutive steps in which the id does not occur.
        max_rows: The maximum number of rows to retain. The rows that have gone longest without an update are
            evicted.

    Raises:
        ValueError: If an argument is out of range or unsupported.
        Refused: If PyTorch is older than 2.6.

    Example:
        items = windlass.torch.Embedding(dim=16, optimizer="adagrad", lr=0.05)
        vectors = items(torch.tensor([7, 2**60, -3]))
    """

    def _register(self) -> None:
        _row_steps.install()
        super()._register()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return lookup([self], [input])[0]


class EmbeddingBag(TableModule):
    """An `Embedding` that reduces each bag of ids to one vector. It is called like `torch.nn.EmbeddingBag`.

    Args:
        num: If given, ids must be from 0 to `num - 1`.
        dim: The size of each vector.
        mode: How the vectors of a bag are combined.
        include_last_offset: Whether `offsets` ends with the length of the input.
        **options: The other arguments of `Embedding`. `padding_idx` does not count as part of a bag.

    Raises:
        ValueError: If an argument is out of range or unsupported.
        Refused: If PyTorch is older than 2.6.

    Example:
        tags = windlass.torch.EmbeddingBag(dim=16, mode="sum")
        vectors = tags(torch.tensor([4, 9, 4, 11]), offsets=torch.tensor([0, 3]))
    """

    def __init__(
        self,
        num: int | None = None,
        dim: int | None = None,
        *,
        mode: Literal["sum", "mean", "max"] = "mean",
        include_last_offset: bool = False,
        **options: Any,
    ) -> None:
        if mode not in ("sum", "mean", "max"):
            raise ValueError(f"mode is {mode!r}, but it must be one of sum, mean, max")
        super().__init__(num, dim, **options)
        self.mode, self.include_last_offset = mode, include_last_offset

    def _register(self) -> None:
        _row_steps.install()
        super()._register()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(
        self,
        input: torch.Tensor,
        offsets: torch.Tensor | None = None,
        per_sample_weights: torch.Tensor | None = None,
    ) -> torch.Tensor:
        return _reduce_bags(self, lookup([self], [input])[0], input, offsets, per_sample_weights)


class EmbeddingCollection(torch.nn.ModuleDict):
    """A `ModuleDict` of tables that looks up all of them in one round trip to the servers.

    Call the collection with a dict whose keys are some or all of the tables' names. Each value is a tensor of
    ids, or a tuple of that table's arguments. The call returns a dict of the tables' outputs, without running
    the tables' forward hooks.

    The tables that are not frozen share one new parameter, so create the optimizer after the collection. Each
    table retains its own settings, such as `dim`, `optimizer` and `lr`.

    Args:
        tables: An `Embedding` or `EmbeddingBag` for each name. Several names may have the same table.

    Raises:
        TypeError: If a module is not a table, or overrides `forward`.
        Refused: If a table is already part of a run.

    Example:
        tables = windlass.torch.EmbeddingCollection(
            {"user": windlass.torch.Embedding(dim=16), "tags": windlass.torch.EmbeddingBag(dim=8)}
        )
        vectors = tables({"user": users, "tags": (tags, offsets)})
    """

    def __init__(self, tables: Mapping[str, Embedding | EmbeddingBag]) -> None:
        super().__init__(tables)
        trained: dict[tuple[torch.device, torch.dtype], list[TableModule]] = {}
        for module in dict.fromkeys(map(self._table, self)):
            if module.table.remote is not None:
                raise refused(
                    "an EmbeddingCollection cannot take a table that is already part of the run",
                    hint="create the collection before the optimizer and join()",
                )
            if module.proxy.requires_grad:
                trained.setdefault((module.proxy.device, module.proxy.dtype), []).append(module)
        for modules in trained.values():
            share_proxy(modules)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, inputs: Mapping[str, torch.Tensor | tuple[Any, ...]]) -> dict[str, torch.Tensor]:
        if not isinstance(inputs, Mapping):
            raise TypeError(
                f"the input must be a dict with ids by table name, but got {type(inputs).__name__}"
            )
        modules = [self._table(name) for name in inputs]
        calls = [given if isinstance(given, tuple) else (given,) for given in inputs.values()]
        found = lookup(modules, [arguments[0] for arguments in calls])
        outputs = {}
        for name, module, rows, arguments in zip(inputs, modules, found, calls, strict=True):
            if isinstance(module, EmbeddingBag):
                outputs[name] = _reduce_bags(module, rows, *arguments)
            elif len(arguments) == 1:
                outputs[name] = rows
            else:
                raise TypeError(f"{name!r} is an Embedding, which takes only ids")
        return outputs

    def _table(self, name: str) -> Embedding | EmbeddingBag:
        module = self[name]
        if type(module).forward not in (Embedding.forward, EmbeddingBag.forward):
            problem = (
                f"{name!r} must be a windlass.torch.Embedding or EmbeddingBag without a custom forward()"
            )
            raise TypeError(with_hint(problem, hint="move the module out of the collection"))
        return cast("Embedding | EmbeddingBag", module)


def dense_state_dict(model: torch.nn.Module) -> dict[str, Any]:
    """Returns a `state_dict` for the same model built with `torch.nn.Embedding` and `EmbeddingBag`.

    Each table becomes a float32 `weight` matrix with a row for every id. The matrix must fit into this
    process's memory. An id that has not been trained gets the vector that the table returns for that id.

    Args:
        model: A table, or a model that contains tables.

    Returns:
        The model's tensors by name. The tables of an `EmbeddingCollection` are named as in a
        `torch.nn.ModuleDict`.

    Raises:
        Refused: If a table was created without `num_embeddings`.

    Example:
        plain = torch.nn.Embedding(1000, 16)
        plain.load_state_dict(windlass.torch.dense_state_dict(table))
    """
    with saving_rows("dense"):
        return model.state_dict()


def _reduce_bags(
    bag: EmbeddingBag,
    rows: torch.Tensor,
    input: torch.Tensor,
    offsets: torch.Tensor | None = None,
    per_sample_weights: torch.Tensor | None = None,
) -> torch.Tensor:
    """Returns a vector for each bag, given the row of each id."""
    rows = rows.view(-1, bag.embedding_dim)
    positions, padding = torch.arange(len(rows), device=rows.device).view(input.shape), None
    if bag.padding_idx is not None and (is_padding := input.long() == bag.padding_idx).any():
        padding = int(positions[is_padding][0])
        positions[is_padding] = padding
    return torch.nn.functional.embedding_bag(
        positions,
        rows,
        None if offsets is None else offsets.to(rows.device),
        mode=bag.mode,
        per_sample_weights=per_sample_weights,
        include_last_offset=bag.include_last_offset,
        padding_idx=padding,
    )
