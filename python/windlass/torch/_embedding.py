"""The counterparts of `torch.nn.Embedding` and `EmbeddingBag` whose rows are stored on the servers."""

import sys
from typing import Any, Literal

import torch

from .._state import _table
from ._tables import _row_gradients, _row_steps
from ._tables._table_module import TableModule

# A model that was pickled with `torch.save(model)` may refer to these modules by their released names.
sys.modules.update({"windlass._table": _table, "windlass.torch._row_gradients": _row_gradients})


class Embedding(TableModule):
    """A table that maps any 64-bit id to a vector, and creates rows as training needs them.

    After `join`, the rows and their optimizer state are on the servers. Without the launcher, they are in
    this process. The module has one small parameter, which stands for the rows and must be in the script's
    optimizer. `optimizer.step()` then updates the rows that have a gradient.

    Args:
        num: If given, ids must be from 0 to `num - 1`. This allocates nothing.
        dim: The size of each vector.
        padding_idx: An id that reads as zeros and is never trained.
        optimizer: The optimizer of the rows. By default, it is the script's, with the same hyperparameters,
            which must then be SGD without momentum, Adagrad or Adam. `"row-adagrad"` stores only one
            accumulator per row.
        lr: A constant learning rate for the rows. By default, they follow their parameter group.
        weight_decay: The L2 penalty on the rows that a step updates. The default is that of the parameter
            group, or 0 if `optimizer` is given.
        init_range: Rows start uniformly distributed between `-init_range` and `init_range`.
        admit_after: An id gets a row only once it has occurred in this many steps.
        expire_after: An id is forgotten after this many consecutive steps without it.
        max_rows: The most rows to keep. Those that have gone longest without an update are evicted.

    Raises:
        ValueError: If an argument is out of range.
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
        return self._lookup(input)


class EmbeddingBag(TableModule):
    """An `Embedding` that reduces each bag of ids to one vector. It is called like `torch.nn.EmbeddingBag`.

    Args:
        num: If given, ids must be from 0 to `num - 1`.
        dim: The size of each vector.
        mode: How the vectors of a bag are combined.
        include_last_offset: Whether `offsets` ends with the length of the input.
        **options: The other arguments of `Embedding`. `padding_idx` does not count as part of a bag.

    Raises:
        ValueError: If an argument is out of range.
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
        rows = self._lookup(input).view(-1, self.embedding_dim)
        positions, padding = torch.arange(len(rows), device=rows.device).view(input.shape), None
        if self.padding_idx is not None and (is_padding := input.long() == self.padding_idx).any():
            padding = int(positions[is_padding][0])
            positions[is_padding] = padding
        return torch.nn.functional.embedding_bag(
            positions,
            rows,
            offsets,
            mode=self.mode,
            per_sample_weights=per_sample_weights,
            include_last_offset=self.include_last_offset,
            padding_idx=padding,
        )
