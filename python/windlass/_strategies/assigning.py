"""Replaces the model of the servers with weights that the script has loaded."""

import abc
from collections.abc import Sequence

from .._errors import warn
from .._state import _tree
from .._state._layout import Flat
from .pulling import Pulling


class Assigning(Pulling):
    """The part of `Pushing` in which the weights of rank 0 override all updates."""

    @property
    def _are_others_waiting(self) -> bool:
        """Whether no push of a worker that loads the same weights can take effect before those of rank 0."""
        return self.launcher.is_lockstep

    def _assign_loaded_weights(self) -> None:
        if self.has_loaded_weights and not self.is_over and self.progress.target is None:
            self.has_loaded_weights = False
            link = self.launcher
            if self.progress.steps and link.rank == 0 and link.size > 1 and not self._are_others_waiting:
                warn(
                    "overwritten-updates",
                    "the weights that worker 0 has loaded or edited overwrite whatever faster workers have "
                    "pushed since they changed theirs",
                    hint="to avoid that, change them where the workers wait for each other, such as after "
                    "the training",
                )
            self._adopt_loaded_weights()
            self.replica.tables.discard_loaded()

    def _adopt_loaded_weights(self) -> None:
        self._on_assignment()
        if self.launcher.rank != 0:
            return
        if (names := self._loaded_names) and names.issubset(self.variables.statistics):
            # Without a loader, the first forward pass looks like this. Faster workers keep their steps.
            self.check_finite()
            self._publish(self.variables.some_pieces(self.replica.read(names)))
        else:
            self._assign()

    @abc.abstractmethod
    def _on_assignment(self) -> None:
        """Makes the replica's current tensors those that the next push starts from."""

    def _assign(self, state: _tree.Serialized | None = None) -> None:
        self.check_finite()
        if state is None:
            self._publish(self.variables.pieces(self.replica))
        else:
            self.client.publish(self.variables.pieces(self.replica), state.pieces)

    def _publish(self, values: Sequence[Flat]) -> None:
        """Replaces the servers' variables, and any embedding tables that the script has loaded."""
        (self.replica.tables or self.client).publish(values)
