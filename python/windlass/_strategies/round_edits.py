"""Rejects a script whose edit of its parameters cannot be the part of a federated round that it means."""

from collections.abc import Collection

import numpy as np
from numpy.typing import NDArray

from .._errors import diagnostic, refused, warn
from .._runtime import _agreement
from .._runtime._launcher import Launcher
from .._state import _tree
from .._state._layout import flatten
from .._state._replica import Kind, Replica

_SAMPLE_ELEMENTS = 4096


class RoundEdits:
    """A check that the script continues with the parameters that it had when its update was sent."""

    def __init__(self, launcher: Launcher, replica: Replica) -> None:
        self._launcher, self._replica = launcher, replica
        self._rounds = 0
        # The checksums of the parameters and the script's place in the training, until they are compared.
        self._received: tuple[dict[str, str], str] | None = None
        # The tensors that the script has loaded since the last check, and its place in the training then.
        self._loaded: tuple[list[str], str] | None = None
        # In a site's first round, a sample of its own initial weights, of the run's, and of the trained ones.
        self._samples: list[NDArray[np.float64]] = []

    @diagnostic()
    def before_first_pull(self) -> None:
        """Called at a site before the run's weights replace those of the script."""
        if not self._replica.is_copy and self._replica.names_of(Kind.PARAMETER):
            self._samples = [self._sample()]

    @diagnostic()
    def after_first_pull(self) -> None:
        """Called when they have been replaced."""
        if self._samples:
            self._samples.append(self._sample())

    @diagnostic()
    def after_batches(self) -> None:
        """Called when the script has trained on an epoch's batches."""
        if self._samples:
            self._samples[2:] = [self._sample()]

    @diagnostic()
    def before_update(self) -> None:
        """Rejects a first update that the script has limited relative to a copy from before it joined."""
        samples, self._samples = self._samples, []
        if len(samples) < 3:
            return
        own, pulled, trained = samples

        def is_near_own(weights: NDArray[np.float64]) -> bool:
            return bool(2 * np.linalg.norm(weights - own) < np.linalg.norm(weights - pulled))

        if is_near_own(self._sample()) and not is_near_own(trained):
            raise refused(
                "after its batches, the script moved its parameters back to its own initial weights, which "
                "the study's model had replaced",
                hint="loop over windlass.epochs(), so that the script has that model when an epoch begins",
            )

    def _sample(self) -> NDArray[np.float64]:
        outline = self._replica.outline()
        name = max(self._replica.names_of(Kind.PARAMETER), key=lambda name: outline[name].size)
        return flatten(self._replica.read([name])[name])[:_SAMPLE_ELEMENTS].astype(np.float64)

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
                hint=_agreement.late_edit_hint(),
            )

    @diagnostic()
    def _compare_loads(self, names: list[str], place: str, is_late: bool) -> None:
        digest = _tree.digest(self._replica.checksums(names).values())
        if is_late and self._launcher.mode == "fedavg":
            _agreement.record_latest("late edits", f"load at {place}", digest)
        else:
            _agreement.record("client weights", place, digest)
        _agreement.compare(self._launcher)
