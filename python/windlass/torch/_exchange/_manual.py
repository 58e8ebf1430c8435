"""Notices a script that updates its parameters without `optimizer.step()`."""

from ..._errors import refused, warn
from ..._state._replica import Kind
from .._model._replica import TorchReplica

_PROBLEM = "the script updates its parameters without optimizer.step()"
_HINT = "make the update with an optimizer, such as torch.optim.SGD"


class ManualUpdateCheck:
    """A check for parameters that change between backward passes that no step separates.

    A change alone proves nothing, since methods such as SAM make one within a step. It counts only if the
    step never comes.
    """

    def __init__(self, replica: TorchReplica, averages: bool) -> None:
        self._replica, self._averages = replica, averages
        # The backward passes since the last step, and the most that any step has had.
        self._passes = self._most_passes = 0
        self._digest: tuple[int, dict[str, str]] | None = None
        self._has_changed = False

    def on_backward(self) -> None:
        """Called after a backward pass. A hash is expensive, so it is taken at doubling intervals."""
        self._passes += 1
        excess = self._passes - self._most_passes
        if excess <= 0 or excess.bit_count() > 1 or self._has_changed:
            return
        digest = self._replica.checksums(self._replica.names_of(Kind.PARAMETER))
        # A pull also changes the parameters. Averaging only writes buffers.
        writes = 0 if self._averages else self._replica.writes
        if self._digest is not None and self._digest[0] == writes:
            self._has_changed = self._digest[1] != digest
        self._digest = writes, digest

    def on_load(self) -> None:
        """Called when the script has loaded weights, which is no update."""
        self._digest = None

    def on_step(self) -> None:
        """Called after an optimizer has stepped."""
        self._most_passes = max(self._most_passes, self._passes)
        self._passes, self._digest, self._has_changed = 0, None, False

    def run(self) -> None:
        """Called after an epoch without a step, and at the end. Raises `Refused` if updates would be lost."""
        if self._has_changed and self._averages:
            warn(
                "manual-update",
                f"{_PROBLEM}, so no steps are counted and no checkpoints are saved",
                hint=_HINT,
            )
        elif self._has_changed:
            raise refused(
                f"{_PROBLEM}, so its updates would not be shared", hint=f"{_HINT}, or use `--mode sync`"
            )
