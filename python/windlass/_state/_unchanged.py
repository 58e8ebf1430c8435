"""Notices when the script changes tensors that it has left alone so far."""

from collections.abc import Callable, Collection, Iterable

from ._replica import Replica

# A step that has no suspect still hashes all tensors once in this many, and more often at the start.
_INTERVAL = 128


class Unchanged:
    """Some tensors of a replica, with their checksums."""

    def __init__(self, replica: Replica, names: Collection[str]) -> None:
        self._replica = replica
        self.checksums = replica.checksums(names) if names else {}
        self._suspects: Callable[[], Collection[str]] | None = None
        self._steps = 0

    def edited(self, is_every_step: bool = False) -> list[str]:
        """Returns those that have changed. This waits for the device.

        With `is_every_step`, it usually hashes only the `Replica.suspects`. An edit that escapes those is
        noticed up to `_INTERVAL` steps late.
        """
        names: Collection[str] = self.checksums
        if names and is_every_step:
            self._suspects, self._steps = (
                self._suspects or self._replica.suspects(list(names)),
                self._steps + 1,
            )
            suspects = self._suspects()
            names = names if self._steps % _INTERVAL == 0 or self._steps.bit_count() == 1 else suspects
        return self._replica.changed({name: self.checksums[name] for name in names}) if names else []

    def remove(self, names: Iterable[str]) -> bool:
        """Stops watching these tensors. Returns whether any was being watched."""
        if removed := self.checksums.keys() & names:
            self.checksums = {name: old for name, old in self.checksums.items() if name not in removed}
            self._suspects = None
        return bool(removed)

    def refresh(self, names: Iterable[str]) -> None:
        """Takes the current contents of those of these tensors that are being watched."""
        if watched := self.checksums.keys() & names:
            self.checksums |= self._replica.checksums(watched)
