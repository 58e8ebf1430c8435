"""Rejects a script whose edit of its parameters came too late for the update of a federated round."""

from collections.abc import Collection

from .._errors import diagnostic, refused, warn
from .._runtime import _agreement
from .._runtime._launcher import Launcher
from .._state import _tree
from .._state._replica import Kind, Replica


class RoundEdits:
    """A check that the script continues with the parameters that it had when its update was sent."""

    def __init__(self, launcher: Launcher, replica: Replica) -> None:
        self._launcher, self._replica = launcher, replica
        self._rounds = 0
        # The checksums of the parameters and the script's place in the training, until they are compared.
        self._received: tuple[dict[str, str], str] | None = None
        # The tensors that the script has loaded since the last check, and its place in the training then.
        self._loaded: tuple[list[str], str] | None = None

    def on_update_sent(self, place: str) -> None:
        """Called when any further edit would miss the update of the latest steps."""
        self._rounds += 1
        link = self._launcher
        # A script that keeps its own arrays passes exactly those that are sent.
        if link.is_federated and (link.size > 1 or link.is_site) and not self._replica.is_copy:
            with diagnostic():
                self._received = self._replica.checksums(self._replica.names_of(Kind.PARAMETER)), place

    def on_load(self, names: Collection[str], place: str) -> None:
        """Called when the script loads weights. It may still restore the previous ones."""
        link = self._launcher
        if link.is_federated and link.size > 1 and not link.is_private:
            self._loaded = sorted(names), place

    def check(self) -> None:
        """Called when the script continues to train."""
        received, loaded, self._received, self._loaded = self._received, self._loaded, None, None
        if loaded is not None:
            self._compare_loads(*loaded, is_late=received is not None)
        elif received is not None:
            self._compare_edits(*received, is_final=False)

    def on_finish(self) -> None:
        """After several rounds without an edit, a last one is about the result, such as the best weights."""
        received, self._received = self._received, None
        if received is not None and self._rounds == 1 and self._loaded is None:
            self._compare_edits(*received, is_final=True)

    @diagnostic()
    def _compare_edits(self, received: dict[str, str], place: str, is_final: bool) -> None:
        link, now = self._launcher, self._replica.checksums(received)
        is_edited = now != received
        if link.mode == "fedavg" and not link.is_private:
            # Rank 0 alone may edit the final model.
            if is_edited or not is_final:
                _agreement.record_latest("late edits", place, is_edited and _tree.digest(now.values()))
            if is_edited:
                _agreement.compare(link)
        elif is_edited and link.is_private:
            raise refused(
                "the script changed its parameters after their update had been sent without the change",
                hint="ask the organizer for a run without `--sync-every`"
                if link.takes_local_steps
                else "loop over windlass.epochs(), and edit the parameters at the end of the loop's body",
            )
        elif is_edited:
            # The workers have different global models, so their edits cannot be compared.
            warn(
                "update-already-sent",
                "the script changed its parameters after a round had ended, so that round's update was "
                "already sent without the change",
                hint=_agreement.LATE_EDIT_HINT,
            )

    @diagnostic()
    def _compare_loads(self, names: list[str], place: str, is_late: bool) -> None:
        digest = _tree.digest(self._replica.checksums(names).values())
        if is_late and self._launcher.mode == "fedavg":
            _agreement.record_latest("late edits", f"load at {place}", digest)
        else:
            _agreement.record("client weights", place, digest)
        _agreement.compare(self._launcher)
