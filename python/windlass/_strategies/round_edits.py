"""Warns about a script that changes its parameters between two federated rounds."""

from collections.abc import Collection

from .._errors import diagnostic, warn
from .._runtime import _agreement
from .._runtime._launcher import Launcher
from .._state import _tree
from .._state._replica import Kind, Replica


class RoundEdits:
    """A check that the script continues with the parameters that it had at the end of a round."""

    def __init__(self, launcher: Launcher, replica: Replica) -> None:
        self._launcher, self._replica = launcher, replica
        self._rounds = 0
        # The checksums of the global model, until they have been compared.
        self._received: dict[str, str] = {}
        # The tensors that the script has loaded since the last check, and its place in the training then.
        self._loaded: tuple[list[str], str] | None = None

    @diagnostic()
    def on_round_end(self) -> None:
        """Called when the replica holds the next global model. Short rounds are checked ever less often."""
        self._rounds += 1
        is_due = not self._launcher.takes_local_steps or self._rounds.bit_count() == 1
        # A script that keeps its own arrays passes exactly those that are sent.
        if is_due and self._launcher.is_federated and not self._replica.is_copy:
            self._received = self._replica.checksums(self._replica.names_of(Kind.PARAMETER))

    def on_load(self, names: Collection[str], place: str) -> None:
        """Called when the script loads weights. It may still restore the previous ones."""
        link = self._launcher
        if link.is_federated and link.size > 1 and not link.is_private:
            self._loaded = sorted(names), place

    def check(self) -> None:
        """Called when the script continues to train."""
        if self._received:
            self._compare_with_received()
        if self._loaded:
            self._compare_with_others(*self._loaded)

    def on_finish(self) -> None:
        """After several rounds without an edit, a last one is about the result, such as the best weights."""
        if self._received and self._rounds == 1 and not self._launcher.takes_local_steps:
            self._compare_with_received()

    @diagnostic()
    def _compare_with_received(self) -> None:
        received, self._received = self._received, {}
        if self._replica.checksums(received) != received:
            warn(
                "update-already-sent",
                "the script changed its parameters after a round had ended, so that round's update was "
                "already sent without the change",
                hint="to clip an update or add noise to it, use windlass.train_clients(), whose function "
                "returns exactly what is sent",
            )

    @diagnostic()
    def _compare_with_others(self, names: list[str], place: str) -> None:
        self._loaded = None
        _agreement.record("client weights", place, _tree.digest(self._replica.checksums(names).values()))
        _agreement.compare(self._launcher)
