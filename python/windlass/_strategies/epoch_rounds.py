"""Ends an epoch in the same round on all workers, although some may have more steps than others."""

import struct
from collections.abc import Callable

from .._windlass import Client

# The latest epoch that a worker has ended, the run's step after the last push of that epoch, and the step
# after its latest push.
_POST = struct.Struct(">QQQ")
_FINISHED = (1 << 64) - 1


class EpochRounds:
    """The workers' progress in a mode whose rounds wait for a push from each of them."""

    def __init__(self, client: Client, training: int) -> None:
        self._client, self._key = client, f"rounds of training {training}"
        self._ended = self._last_step = self._previous = 0
        # In an elastic run, a restarted worker gets its first model only after another round.
        client.post(self._key, b"")

    def begin(self) -> None:
        """Has the other workers wait for this one, now that it has its first model."""
        self._post(0)

    def before_push(self, step: int) -> None:
        """Lets workers that have ended their epoch know that the run has to reach this step."""
        self._post(step)

    def end(self, epoch: int, step: int) -> None:
        """Records that this worker has ended an epoch, whose pushes take the run to this step."""
        self._previous, self._ended, self._last_step = self._ended, epoch, step

    def finish(self) -> None:
        """Keeps the other workers from waiting for this one again."""
        self.end(_FINISHED, 0)
        self._post(0)

    def wait(self, step: Callable[[], int | None], push_nothing: Callable[[], None]) -> bool:
        """Takes part in the rounds that the others still need. Returns whether all have ended the epoch.

        `step` returns the run's step, or None once the run is over.
        """
        while (now := step()) is not None:
            posts = self._post(now)
            # A worker that has joined late would otherwise train all of its missing epochs alone.
            behind = [pushed for ended, _, pushed in posts if self._previous <= ended < self._ended]
            closing = [last for ended, last, _ in posts if ended == self._ended]
            if max(behind + closing) > now:
                push_nothing()
            elif behind:
                self._client.pause()
            else:
                return all(ended >= self._ended for ended, _, _ in posts)
        return False

    def _post(self, step: int) -> list[tuple[int, ...]]:
        posts = self._client.post(self._key, _POST.pack(self._ended, self._last_step, step))
        return [_POST.unpack(post) for post in posts if post]
