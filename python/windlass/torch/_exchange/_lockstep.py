"""Keeps the workers of sync in step while a prefetcher hides which batches their scripts skip.

A worker that has skipped a batch reaches the end of its accumulation, or of its epoch, before the others.
Each worker therefore announces what it is about to do, and waits until the others have got as far. That
costs a round trip each time, so it happens only while a worker asks for it in its `Pace`.
"""

import enum
from collections.abc import Callable

from ..._strategies import Average


class Intent(enum.IntEnum):
    """What a worker is about to do. It waits for workers with a later one of these, except for `END`."""

    # It needs the others for something else, such as the size of a stream's next batch.
    PAUSE = 0
    END = 1
    STEP = 2
    EXCHANGE = 3


class Lockstep:
    """The announcements of one training."""

    def __init__(
        self, strategy: Average, sit_out: Callable[[], None], on_meeting: Callable[[], None]
    ) -> None:
        """`sit_out` joins another worker's exchange. All call `on_meeting` at a step that one awaited."""
        self._strategy, self._sit_out, self._on_meeting = strategy, sit_out, on_meeting
        # This is the same on all workers.
        self.is_required = False
        # Whether this worker may be at another batch than the others in this epoch.
        self.is_lost = False
        self._is_step_awaited = False

    def before_exchange(self) -> None:
        """Called before this worker begins an exchange of its own, rather than joining one."""
        self._announce(Intent.EXCHANGE)

    def agree_on_step(self, is_void: bool) -> bool:
        """Returns whether all workers take this step, which `is_void` rules out."""
        if is_void and not self._is_step_awaited:
            return False
        is_common = self._announce(Intent.STEP) == {Intent.STEP}
        # A worker that has waited here had already clipped or unscaled its gradients.
        was_awaited, self._is_step_awaited = self._is_step_awaited, False
        if is_common and was_awaited:
            self._on_meeting()
        return is_common and not was_awaited

    def wait(self, intent: Intent) -> bool:
        """Waits until no worker is training. Returns whether any has ended its epoch."""
        if Intent.END not in self._announce(intent):
            return False
        self.is_required = self.is_lost = False
        return True

    def _announce(self, intent: Intent) -> set[Intent]:
        strategy = self._strategy
        while self.is_required:
            messages = strategy.peers.receive(strategy.client.gather(bytes([intent]), "in a training step"))
            intents = {Intent(message[0]) for message in messages.values()}
            latest = max(intents)
            if latest is Intent.EXCHANGE or intent is not Intent.STEP:
                self._is_step_awaited = intents >= {Intent.STEP, Intent.EXCHANGE}
            if latest is intent or latest is Intent.END:
                return intents
            if latest is Intent.EXCHANGE:
                self.is_lost = True
                self._sit_out()
        return {intent}
