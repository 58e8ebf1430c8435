"""Gives the replica the variables of the servers, except for the constants that it already has."""

from collections.abc import Collection

import numpy as np
from numpy.typing import NDArray

from .._errors import refused
from .._runtime._connection import Connection
from .._state import _tree
from .._state._constants import Constants
from .._state._layout import Flat, flatten
from .._state._replica import Kind, Named, Replica
from .base import Strategy


class Pulling(Strategy):
    """The part of `Pushing` that follows the servers' model."""

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        # The run's step as of the last pull, and whether the training was over then.
        self.step, self._has_no_more_steps = 0, False
        # The result of the last pull, and the replica's parameters that the next push is relative to.
        self.values = self.base = connection.values
        # The parameters that have not been trained so far.
        self._frozen = {name for name, kind in replica.kinds().items() if kind is Kind.FROZEN}
        self._constants = Constants(self.variables, replica, {}, self.launcher.directory)
        # The pulls at which variables could have become constants again.
        self._unsettled_pulls = 0
        self._pulled_dtypes = dict(zip(self.variables.names, self.client.pulled_dtypes(), strict=False))
        halves = zip(self.variables.names, self.client.half_dtypes(), strict=False)
        self._half_dtypes = {n: dtype for n, dtype in halves if dtype and n not in self.variables.statistics}
        self._has_checked_dtypes = False

    def before_step(self) -> None:
        super().before_step()
        if self._half_dtypes and not self._has_checked_dtypes:
            self._has_checked_dtypes = True
            self._check_dtypes()

    def _check_dtypes(self) -> None:
        """A script may convert its model to evaluate or save it, but training would round it at each pull."""
        dtypes = self.replica.dtypes()
        for name, planned in self._half_dtypes.items():
            if name in self._constants.moving and dtypes.get(name, planned) != planned:
                raise refused(
                    f"{name} is trained as {dtypes[name]}, but the run sends it as {planned}, which was its "
                    "type when the run began",
                    hint="keep one type throughout, or start a run with `--push-codec f32 --pull-codec f32`",
                )

    def _candidates(self) -> list[str]:
        """Returns the variables that may be constants."""
        frozen = [Kind.FROZEN] if self.connection.share == "updates" else []
        return self.variables.exact_names(self.replica, Kind.STATISTIC, *frozen)

    def _declare_constants(self, arrays: Named) -> None:
        """Adds constants with the replica's contents. The servers send those for which theirs differ."""
        contents = {name: self.values[self.variables.places[name]] for name in self._constants.checksums}
        contents |= {name: flatten(array) for name, array in arrays.items()}
        if not (contents or self.connection.has_constants):
            return
        self.client.declare_constants(self.variables.some_pieces(contents))
        self._constants = Constants(self.variables, self.replica, contents, self.launcher.directory)
        self.values = self.base = self._constants.buffer(moving=self.values)
        self.connection.values, self.connection.has_constants = self.values, True

    def _settle(self) -> None:
        """Makes variables constants again after a change, such as loading a pretrained base.

        The attempts become ever rarer, because a target network keeps changing.
        """
        if self._unsettled_pulls and self._frozen.isdisjoint(self._constants.moving):
            return
        self._unsettled_pulls += 1
        if self._unsettled_pulls.bit_count() == 1:
            pulled, protected = self._constants.views(self.values), self._protected_names()
            own = self.replica.read([name for name in self._candidates() if name in pulled])
            if settled := {n: a for n, a in own.items() if n in protected or np.array_equal(a, pulled[n])}:
                self._declare_constants(settled)

    def _fetch(self, into: Flat, with_state: bool = False) -> NDArray[np.uint8]:
        """Fetches parameters to load. Afterward, all variables that differ from the replica's are moving."""
        # The servers may round the parameters if the replica would do so anyway.
        is_rounded = bool(self._half_dtypes) and self._half_dtypes.items() <= self.replica.dtypes().items()
        state, are_constant = self.client.fetch_changes(into, with_state, is_rounded)
        self._constants.release_received(are_constant)
        self._constants.release_edited()
        return state

    def _load_exact(self, with_values: bool, with_state: bool) -> None:
        """Loads what the servers store. No push may follow before the next pull."""
        self.client.forget_pull()
        state = self._fetch(self.values, with_state) if with_values else self.client.fetch(None, with_state)
        if len(state):
            tensors, kinds = self.replica.with_own_names(_tree.loads(state)["tensors"]), self.replica.kinds()
            # Joining has read these already.
            own = self.replica.read([n for n in tensors if n in kinds and n not in self.variables.places])
            self.replica.write({n: tensors[n] for n, a in own.items() if not np.array_equal(a, tensors[n])})
        if with_values:
            self.replica.write(self._constants.views(self.values))

    def load_pulled(self) -> None:
        """Gives the replica the moving variables of the last pull."""
        self._notice_pulled_constants()
        self._load(self.values)
        self._settle()
        self.base, constants, self._has_checked_dtypes = self.values, self._constants, False
        if self.replica.rounds_parameters and not self._is_pulled_as_stored():
            # The rounding error must not count as a change.
            others = constants.moving.keys() & {*self._protected_names(), *self.variables.statistics}
            stored = self.replica.as_stored(constants.views(self.values, without=others))
            self.base = constants.pack(constants.buffer(), stored | self.replica.read(others))

    def _is_pulled_as_stored(self) -> bool:
        """Whether the servers have already rounded each moving variable as the replica does."""
        dtypes, moving = self.replica.dtypes(), self._constants.moving
        return moving.keys().isdisjoint(self._protected_names()) and all(
            dtypes.get(name) == self._pulled_dtypes[name] for name in moving
        )

    def _return_to_pulled(self) -> None:
        """Like `load_pulled`, if the script may have edited constants since they were last checked."""
        self._constants.release_edited()
        self.load_pulled()

    def _notice_pulled_constants(self) -> None:
        if self._constants.checksums:
            self._constants.release_received(self.client.constants())

    def _protected_names(self) -> Collection[str]:
        """Returns the variables that a pull must leave alone."""
        return ()

    def _load(self, flat: Flat) -> None:
        self.replica.write(self._constants.views(flat, without=self._protected_names()))

    def _check_frozen(self, hint: str) -> None:
        """Notices tensors that the script has unfrozen."""
        kinds = self.replica.kinds() if self._frozen else {}
        for name in [name for name in kinds if name in self._frozen and kinds[name] is Kind.PARAMETER]:
            if name not in self.variables.places:
                raise refused(f"{name} was frozen at the start, so the servers do not store it", hint=hint)
            self._frozen.remove(name)
