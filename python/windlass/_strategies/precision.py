"""Compares the types in which a run sends its variables with those in which the replica stores them."""

from collections.abc import Collection, Mapping

from .._errors import refused
from .._runtime._connection import Connection
from .._state._replica import Replica


class Precision:
    """The types of a run's plan."""

    def __init__(self, connection: Connection, replica: Replica) -> None:
        client, variables, self._replica = connection.client, connection.variables, replica
        self._pulled = dict(zip(variables.names, client.pulled_dtypes(), strict=False))
        halves = zip(variables.names, client.half_dtypes(), strict=False)
        self._halves = {name: dtype for name, dtype in halves if dtype and name not in variables.statistics}
        self._is_checked = False

    def after_pull(self) -> None:
        """Makes the next `check` look at the replica again."""
        self._is_checked = False

    def check(self, moving: Collection[str]) -> None:
        """A script may convert its model to evaluate or save it, but training would round it at each pull."""
        if self._is_checked or not self._halves:
            return
        self._is_checked, dtypes = True, self._replica.dtypes()
        for name, planned in () if self._halves.items() <= dtypes.items() else self._halves.items():
            if name in moving and dtypes.get(name, planned) != planned:
                raise refused(
                    f"{name} is trained as {dtypes[name]}, but the run sends it as {planned}, which was its "
                    "type when the run began",
                    hint="keep one type throughout, or start a run with `--push-codec f32 --pull-codec f32`",
                )

    def may_round(self) -> bool:
        """Whether the servers may round fetched parameters, because the replica would do so anyway."""
        return bool(self._halves) and self._halves.items() <= self._replica.dtypes().items()

    def is_as_stored(self, moving: Mapping[str, slice], protected: Collection[str]) -> bool:
        """Whether the servers have already rounded each moving variable as the replica does."""
        differing = self._pulled.items() - self._replica.dtypes().items()
        return moving.keys().isdisjoint([*protected, *(name for name, _ in differing)])
