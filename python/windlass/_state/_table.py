"""Holds one embedding table, whose rows are either in this process or on the servers."""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from .._windlass import LocalTable
from . import _tree
from ._layout import Flat

Ids = NDArray[np.int64]
Tensors = dict[str, NDArray[Any]]
# The ids to look up in each of some tables, which are given by their index in the plan.
Wanted = Sequence[tuple[int, Ids]]

# The tensors of a saved table. Only `weight` is required.
TENSORS = ("ids", "weight", "seed", "step", "optimizer_state", "last_step", "candidates")
# The default hyperparameters of each row optimizer, which are PyTorch's.
OPTIMIZERS: dict[str, dict[str, float]] = {
    "sgd": {},
    "adagrad": {"epsilon": 1e-10},
    "row-adagrad": {"epsilon": 1e-10},
    "adam": {"beta1": 0.9, "beta2": 0.999, "epsilon": 1e-8},
    "adamw": {"beta1": 0.9, "beta2": 0.999, "epsilon": 1e-8, "weight_decay": 0.01},
}


class Rows(NamedTuple):
    """Distinct ids, and a vector for each of them, end to end."""

    ids: Ids
    values: Flat


class RowSource(Protocol):
    """The tables of a run, whose rows are outside this process."""

    def lookup(self, wanted: Wanted) -> list[Flat]:
        """Returns the rows for each list of ids, end to end."""

    def tensors(self, table: int) -> Tensors:
        """Returns the flat tensors of a whole table."""


def default_optimizer(name: str) -> dict[str, Any]:
    """Returns the settings of a row optimizer, as plan.toml has them."""
    return {"name": name, "weight_decay": 0.0, **OPTIMIZERS[name]}


class Table:
    """An embedding table. Rows that a script loads in a run stay here until the servers have them."""

    def __init__(self, settings: dict[str, Any], tensors: Tensors) -> None:
        """Takes the keys of `[[model.tables]]` in plan.toml. `configure` sets the name and the optimizer."""
        self.settings: dict[str, Any] = settings | {"name": "", "optimizer": default_optimizer("sgd")}
        self.dim: int = settings["dim"]
        self.is_configured = False
        # The run's tables, and the index of this one.
        self.remote: tuple[RowSource, int] | None = None
        self.local: LocalTable | None = None
        self._seed = 0
        self.load(tensors)

    def __reduce__(self) -> tuple[Any, ...]:
        # A copy has its own rows, and is not part of the run.
        return Table, (self.settings, self.tensors())

    def configure(self, name: str, optimizer: dict[str, Any]) -> None:
        """Sets what is unknown until training begins. The table must be in this process."""
        settings, self.is_configured = self.settings | {"name": name, "optimizer": optimizer}, True
        if settings != self.settings:
            self._build(settings, self.tensors())

    def lookup(self, ids: Ids) -> Flat:
        """Returns the rows of these ids, end to end."""
        return lookup_all([self], [ids])[0]

    def tensors(self) -> Tensors:
        """Returns a copy of the whole table, in ascending order of id."""
        if self.local is not None:
            flat = self.local.tensors()
        else:
            assert self.remote is not None
            servers, index = self.remote
            flat = servers.tensors(index)
        order, candidates = np.argsort(flat["ids"]), flat["candidates"].reshape(-1, 3)
        tensors = {"seed": flat["seed"].reshape(()), "step": flat["step"].reshape(())}
        tensors["ids"] = flat["ids"][order]
        tensors["weight"] = flat.pop("weight").reshape(-1, self.dim)[order]
        if len(flat["optimizer_state"]):
            tensors["optimizer_state"] = flat.pop("optimizer_state").reshape(len(order), -1)[order]
        if len(flat["last_step"]):
            tensors["last_step"] = flat["last_step"][order]
        if len(candidates):
            tensors["candidates"] = candidates[np.argsort(candidates[:, 0])]
        return tensors

    def load(self, tensors: Tensors) -> None:
        """Replaces all rows. Without `ids`, they are numbered from 0.

        Raises:
            ValueError: If the tensors do not fit each other or the table, which then stays as it is.
        """
        tensors, settings = self._checked(tensors), self.settings
        if not self.is_configured and "optimizer_state" in tensors:
            # Any optimizer with as much state preserves it until `configure`.
            name = {1: "row-adagrad", self.dim: "adagrad"}.get(tensors["optimizer_state"].shape[1], "adam")
            settings = settings | {"optimizer": default_optimizer(name)}
        self._build(settings, tensors)
        # Whether an optimizer has changed the rows' state since they were loaded.
        self.has_trained_state = False
        # Tells whether a restarted script has loaded the same rows as before.
        self.loaded_digest = _tree.digest(tensors[name] for name in ("seed", "ids", "weight"))

    def _checked(self, tensors: Tensors) -> Tensors:
        weight = tensors["weight"]
        count = len(weight) if weight.ndim else 0
        tensors = {"ids": np.arange(count), "seed": np.array(self._seed), "step": np.array(0)} | tensors
        shapes = {"ids": [count], "weight": [count, self.dim], "last_step": [count], "seed": [], "step": []}
        for name, array in tensors.items():
            open_shapes = {"optimizer_state": [count, *array.shape[-1:]], "candidates": [*array.shape[:1], 3]}
            expected, is_float = (shapes | open_shapes)[name], name in ("weight", "optimizer_state")
            if list(array.shape) != expected:
                raise ValueError(
                    f"{name} has the shape {list(array.shape)}, but the table expects {expected}"
                )
            if not is_float and array.dtype.kind not in "iu":
                raise ValueError(f"{name} must have an integer dtype, but it has {array.dtype}")
            tensors[name] = np.asarray(array, np.float32 if is_float else np.int64, order="C")
        ids = np.sort(tensors["ids"])
        if len(repeated := ids[1:][ids[1:] == ids[:-1]]):
            raise ValueError(f"the id {repeated[0]} has more than one row")
        return tensors

    def _build(self, settings: dict[str, Any], tensors: Tensors) -> None:
        local = LocalTable(json.dumps(settings), int(tensors["seed"]), int(tensors["step"]))
        state, nothing = tensors.get("optimizer_state"), np.empty(0, np.int64)
        # The state of another optimizer is of no use.
        if state is None or state.shape[1] != local.state_len():
            state = np.empty(0, np.float32)
        local.insert(
            tensors["ids"],
            tensors["weight"].reshape(-1),
            state.reshape(-1),
            tensors.get("last_step", nothing),
            tensors.get("candidates", nothing).reshape(-1),
        )
        self.settings, self.local, self._seed = settings, local, int(tensors["seed"])


def lookup_all(tables: Sequence[Table], ids: Sequence[Ids]) -> list[Flat]:
    """Returns the rows of each table's ids, end to end. All tables on the servers share one round trip."""
    pairs = list(zip(tables, ids, strict=True))
    remote = [(*table.remote, own) for table, own in pairs if table.local is None and table.remote]
    # A process takes part in only one run, so these tables have the same source.
    fetched = iter(remote[0][0].lookup([(index, own) for _, index, own in remote]) if remote else ())
    return [next(fetched) if table.local is None else table.local.lookup(own) for table, own in pairs]


class Step(NamedTuple):
    """What one optimizer step does to a table."""

    table: Table
    gradients: Rows
    lr: float
