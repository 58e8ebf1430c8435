"""Provides the evaluator process with embedding rows, without holding a whole table in memory."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from .._errors import refused
from ._layout import Flat
from ._table import Ids, Table, Tensors, Wanted
from ._tables import tensor_name


class EvaluatedRows:
    """A `RowSource` that supports only lookups."""

    def __init__(self, lookup: Callable[[Wanted], list[Flat]]) -> None:
        self._lookup = lookup

    def lookup(self, wanted: Wanted) -> list[Flat]:
        """Returns the rows for each list of ids."""
        return self._lookup(wanted)

    def tensors(self, table: int) -> Tensors:
        """Raises `Refused`."""
        raise refused(
            "evaluate= cannot copy or save an embedding table",
            hint="call the module to read rows, or use windlass.torch.dense_state_dict()",
        )


def saved_rows(stored: Tensors, declared: Sequence[dict[str, Any]]) -> EvaluatedRows:
    """Returns the rows in a memory-mapped file of tables, given the settings of each table."""
    tables = [_SavedTable(stored, settings) for settings in declared]
    return EvaluatedRows(lambda wanted: [tables[index].lookup(ids) for index, ids in wanted])


class _SavedTable:
    def __init__(self, stored: Tensors, settings: dict[str, Any]) -> None:
        ids, weight, seed = (stored[tensor_name(settings["name"], key)] for key in ("ids", "weight", "seed"))
        self._order = np.argsort(ids)
        self._sorted_ids, self._weight = ids[self._order], weight
        self._untrained = Table(settings, {"weight": weight[:0], "seed": seed})

    def lookup(self, ids: Ids) -> Flat:
        rows = self._untrained.lookup(ids).reshape(-1, self._untrained.dim)
        positions = self._sorted_ids.searchsorted(ids)
        is_stored = self._sorted_ids.searchsorted(ids, side="right") > positions
        rows[is_stored] = self._weight[self._order[positions[is_stored]]]
        return rows.reshape(-1)
