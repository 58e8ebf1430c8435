"""Moves a model's embedding tables to the servers."""

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from .._errors import refused
from .._windlass import LocalTable, ServerTables
from ._layout import Flat
from ._table import TENSORS, Ids, RowSource, Step, Table, Tensors


def tables_file(model_file: Path) -> Path:
    """Returns the file with a saved model's tables. That of a `state_dict` is the model file itself."""
    exported = model_file.with_suffix(".tables.safetensors")
    return exported if exported.exists() else model_file


def tensor_name(table: str, tensor: str) -> str:
    """Returns the key of a table's tensor in a file or a `state_dict`."""
    return f"{table}.{tensor}" if table else tensor


class Tables:
    """The tables of one model, which may have none."""

    def __init__(self, tables: Mapping[str, Table]) -> None:
        # A table that several layers share has several names, the first of which counts.
        self.saved_names = {tensor_name(name, tensor) for name in tables for tensor in TENSORS}
        first = {id(table): name for name, table in reversed(list(tables.items()))}
        self._tables = {name: table for name, table in tables.items() if first[id(table)] == name}
        # The rows that the script had when it joined, for as long as it may have to start from them.
        self._initial: list[LocalTable | None] = []

    def __bool__(self) -> bool:
        return bool(self._tables)

    def declared(self) -> list[dict[str, Any]]:
        """Returns the settings of each table."""
        return [table.settings for table in self._tables.values()]

    def digest(self) -> str:
        """Identifies the rows that the script has loaded and the servers lack. Empty if there are none."""
        return "".join(table.loaded_digest for table in self._tables.values() if table.local is not None)

    def tensors(self) -> Tensors:
        """Returns a copy of all tables."""
        named = self._tables.items()
        return {tensor_name(name, key): a for name, table in named for key, a in table.tensors().items()}

    def load_missing(self, read: Callable[[], Tensors]) -> None:
        """Loads the tables that the script has not loaded itself, from the file that `read` returns."""
        missing = {name: table for name, table in self._tables.items() if table.local is None}
        stored = read() if missing else {}
        for name, table in missing.items():
            keys = {tensor: tensor_name(name, tensor) for tensor in TENSORS}
            table.load({tensor: stored[key] for tensor, key in keys.items() if key in stored})

    def connect(self, servers: ServerTables, keep_initial: bool) -> None:
        """Makes the tables use the servers' rows. `keep_initial` allows for `reload_initial`."""
        if difference := servers.first_difference(json.dumps(self.declared())):
            raise refused(
                f"the run has {difference[0]}, but this worker has {difference[1]}",
                hint="build the same model on every worker",
            )
        self.servers = servers
        self._initial = [table.local for table in self._tables.values()] if keep_initial else []
        self.read_from(servers)

    def read_from(self, source: RowSource) -> None:
        """Makes the tables use these rows, and frees their own."""
        for index, table in enumerate(self._tables.values()):
            table.remote, table.local = (source, index), None

    def reload_initial(self) -> None:
        """Loads the rows from before `connect` into the tables that have loaded no others since."""
        for table, initial in zip(self._tables.values(), self._initial, strict=False):
            table.local = table.local or initial

    def forget_initial(self) -> None:
        """Frees the rows from before `connect`."""
        self._initial = []

    def publish(self, values: Sequence[Flat]) -> None:
        """Replaces the servers' variables, and at the same moment the tables that the script has loaded."""
        tables = enumerate(self._tables.values())
        self.servers.publish(values, [(index, t.local) for index, t in tables if t.local is not None])
        self.discard_loaded()

    def discard_loaded(self) -> None:
        """Returns to the servers' rows."""
        for table in self._tables.values():
            table.local = None

    def encode(self, steps: Sequence[Step]) -> list[tuple[int, Ids, Flat, float]]:
        """Converts steps to the form that `servers` takes."""
        if self.digest():
            raise refused(
                "the script loaded an embedding table between backward() and optimizer.step()",
                hint="load it before the forward pass",
            )
        return [(table.remote[1], *rows, lr) for table, rows, lr in steps if table.remote is not None]
