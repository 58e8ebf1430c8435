"""Undoes the steps that a script takes after its training has ended."""

from collections.abc import Mapping
from pathlib import Path

from . import _tree
from ._replica import Kind, Replica


class StoppedModel:
    """A copy of a replica. What is not trained is kept on disk if large, and restored only if it changes."""

    def __init__(self, replica: Replica, large_base: Mapping[str, str], directory: Path) -> None:
        """Omits the tensors that still have the checksums in `large_base`, unless they are unfrozen."""
        self._replica = replica
        self._trained = replica.copy([*replica.names_of(Kind.PARAMETER), *replica.local])
        others = replica.checksums(replica.names_of(Kind.FROZEN, Kind.STATISTIC, Kind.EXACT))
        self._omitted = {name for name, _ in others.items() & large_base.items()}
        self._checksums = {name: checksum for name, checksum in others.items() if name not in self._omitted}
        saved = {name: _tree.serialize(array) for name, array in replica.read(self._checksums).items()}
        self._others = _tree.loads(_tree.serialize(saved).detached(directory))

    def before_step(self) -> None:
        """Copies the omitted tensors that the script has unfrozen."""
        if self._omitted:
            unfrozen = [name for name in self._replica.names_of(Kind.PARAMETER) if name in self._omitted]
            self._trained |= self._replica.copy(unfrozen)
            self._omitted.difference_update(unfrozen)

    def restore(self) -> None:
        """Gives the replica the copied tensors."""
        changed = self._replica.changed(self._checksums)
        self._replica.write(self._trained | {name: _tree.loads(self._others[name]) for name in changed})
