"""Reports a script outside a study that edits its parameters after a federated round's update was sent."""

from collections.abc import Collection

from .._errors import diagnostic, warn
from .._runtime import _agreement
from .._runtime._launcher import Launcher
from .._state import _tree
from .._state._replica import Replica


class RoundEdits:
    """A check that such an edit is about the global model, so that all workers make the same one."""

    def __init__(self, launcher: Launcher, replica: Replica) -> None:
        self._launcher, self._replica = launcher, replica
        self._applies = launcher.is_federated and launcher.size > 1 and not launcher.is_private
        self._rounds = 0
        # The script's place in the training when its update was sent, until it continues to train.
        self._sent_at: str | None = None
        # The tensors that the script has loaded since the last check, and its place in the training then.
        self._loaded: tuple[list[str], str] | None = None

    def on_update_sent(self, place: str) -> None:
        """Called when any further edit would miss the update of the latest steps."""
        # A script that keeps its own arrays passes exactly those that are sent.
        if self._applies and not self._replica.is_copy:
            self._rounds, self._sent_at = self._rounds + 1, place

    def on_load(self, names: Collection[str], place: str) -> None:
        """Called when the script loads weights. It may still restore the previous ones."""
        if self._applies:
            self._loaded = sorted(names), place

    def check(self, edited: list[str]) -> None:
        """Called when the script continues to train, with the parameters that it has edited."""
        place, loaded, self._sent_at, self._loaded = self._sent_at, self._loaded, None, None
        if loaded is not None:
            self._compare_loads(*loaded, is_late=place is not None)
        elif place is not None:
            self._compare_edits(edited, place)

    def on_finish(self, edited: list[str]) -> None:
        """After several rounds without an edit, a last one is about the result, such as the best weights."""
        place, self._sent_at = self._sent_at, None
        # Rank 0 alone may edit the final model.
        if place is not None and edited and self._rounds == 1 and self._loaded is None:
            self._compare_edits(edited, place)

    def _digest(self, names: list[str]) -> str:
        return _tree.digest(self._replica.checksums(names).values())

    @diagnostic()
    def _compare_edits(self, edited: list[str], place: str) -> None:
        if self._launcher.mode == "fedavg":
            _agreement.record_latest("late edits", place, bool(edited) and self._digest(edited))
            if edited:
                _agreement.compare(self._launcher)
        elif edited:
            # The workers have different global models, so their edits cannot be compared.
            warn(
                "update-already-sent",
                "the script changed its parameters after a round had ended, so that round's update was "
                "already sent without the change",
                hint=_agreement.late_edit_hint(),
            )

    @diagnostic()
    def _compare_loads(self, names: list[str], place: str, is_late: bool) -> None:
        if is_late and self._launcher.mode == "fedavg":
            _agreement.record_latest("late edits", f"load at {place}", self._digest(names))
        else:
            _agreement.record("client weights", place, self._digest(names))
        _agreement.compare(self._launcher)
