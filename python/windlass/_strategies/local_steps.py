"""Counts the steps that a worker has taken since its last push."""

import time

from .._runtime._launcher import Launcher
from .._state._replica import Loss


class LocalSteps:
    """The work that the next update covers."""

    def __init__(self, launcher: Launcher, has_running_loss: bool) -> None:
        self._launcher, self._has_running_loss = launcher, has_running_loss
        self.steps = self.examples = 0
        # The value of `steps` at the end of each of this round's epochs.
        self.epoch_ends: set[int] = set()
        # If rounds end late, the steps since the script last reached a point at which one can end.
        self.body_steps = 0
        self._loss_sum, self._loss_examples, self._batch_size = 0.0, 0, 1
        self._began = time.monotonic()

    def add(self, examples: int, loss: Loss | None) -> None:
        """Counts a step."""
        self.steps, self.body_steps = self.steps + 1, self.body_steps + 1
        self.examples += examples
        self._batch_size = examples or self._batch_size
        if loss is not None and self._has_running_loss:
            self._loss_sum, self._loss_examples = loss, 1
        elif loss is not None:
            self._loss_sum = self._loss_sum + loss * self._batch_size
            self._loss_examples += self._batch_size

    def end_epoch(self, unreported_examples: int) -> None:
        """Counts an epoch that ends after the latest step."""
        self.examples += unreported_examples
        self.epoch_ends.add(self.steps)

    def fill_interval(self) -> bool:
        """Whether they complete an interval of `--sync-every`, which is one step by default."""
        if (seconds := self._launcher.every_seconds) is not None:
            return time.monotonic() - self._began >= seconds
        return self.steps >= (self._launcher.every_steps or 1)

    def take(self) -> tuple[int, float | None]:
        """Returns the examples and the mean loss for a push, and forgets the steps."""
        loss = float(self._loss_sum) / self._loss_examples if self._loss_examples else None
        examples, self.steps, self.examples = self.examples, 0, 0
        self._loss_sum, self._loss_examples = 0.0, 0
        self.epoch_ends.clear()
        return examples, loss

    def begin_interval(self) -> None:
        """Called once the worker can train again after a push."""
        self._began = time.monotonic()
