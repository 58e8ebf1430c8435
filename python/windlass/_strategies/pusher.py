"""Makes a worker's pushes and pulls, and follows the run's step in their replies."""

import functools
import math
from collections.abc import Sequence
from typing import Any

from .._errors import warn
from .._runtime import _exit
from .._runtime._connection import Connection
from .._runtime._federation import discard_update
from .._state._layout import Flat
from .._state._replica import Loss
from .._windlass import DeviceVariables
from .background import BackgroundPush
from .buffers import Buffers

_WEIGHT_MAX, _EXAMPLES_PER_PUSH_MAX = 1 << 24, (1 << 32) - 1


class Pusher:
    """The exchanges of one training. Each reply goes to `Buffers.values`."""

    def __init__(self, connection: Connection, buffers: Buffers) -> None:
        self._connection, self._buffers = connection, buffers
        self._launcher, self._client = connection.launcher, connection.client
        # The run's step as of the last pull, and whether the training was over then.
        self.step, self.has_no_more_steps = 0, False
        # The examples that the next push reports, if they are not also its weight.
        self.work: int | None = None
        self.background: BackgroundPush | None = None
        # The result of `Buffers.begin_push` after `push_from`, and whether encoded variables are sent.
        self._begun: tuple[Flat, tuple[DeviceVariables, Any] | None] | None = None
        self._streams_encoded = False
        if self._launcher.syncs_in_background:
            self._client.compute_ahead()

    def pull(self) -> None:
        """Pulls without a push."""
        self._record(self._client.pull(self._buffers.values))

    def pull_result(self) -> None:
        """Waits for the final model, or for a further round."""
        self._record(self._client.result(self._buffers.values))

    def push_from(self, variable: int, examples: int, loss: Loss | None, lr: float) -> None:
        """Sends `Buffers.update` early, from `variable` onward. `push` with that buffer completes it."""
        update, value = self._buffers.update, math.nan if loss is None else float(loss)
        if self._begun is None:
            self._begun = values, encoded = self._buffers.begin_push()
            self._streams_encoded = encoded is not None and self._client.begin_push_on_device(
                update, examples, value, values, encoded, lr
            )
        if self._streams_encoded:
            self._client.send_on_device(variable)
        elif self._begun[1] is None:
            self._client.push_from(variable, update, examples, value, lr)

    def push(
        self,
        pieces: Sequence[Flat],
        examples: int,
        loss: Loss | None,
        lr: float | None = None,
        in_background: bool = False,
    ) -> None:
        """Pushes and pulls. In the background, `wait` completes that."""
        weight = min(examples, _WEIGHT_MAX * self._launcher.local_epochs, _EXAMPLES_PER_PUSH_MAX)
        (values, encoded), self._begun = self._begun or self._buffers.begin_push(), None
        if encoded is not None and self._streams_encoded:
            self._streams_encoded = False
            return self._record(self._client.end_push_on_device(encoded[0], weight))
        arguments, options = (
            (weight, math.nan if loss is None else float(loss), values),
            (lr, in_background, self.work),
        )
        if encoded is None:
            push_pull = functools.partial(self._client.push_pull, pieces, *arguments, None, *options)
        else:
            push_pull = functools.partial(
                self._client.push_pull_on_device, pieces[0], *arguments, encoded, *options
            )
        if in_background:
            self.background = BackgroundPush(self._client, push_pull)
        else:
            self._record(push_pull())

    def discard(self) -> None:
        """Takes the place of a push that is not finite. Only a federated run can continue."""
        if not self._launcher.is_federated:
            self._connection.diverge(f"the update of worker {self._launcher.rank} is not finite")
        discard_update(self._client, self._client.worker(), self._launcher.is_site)
        self.pull()

    def wait(self) -> None:
        """Waits for the push in the background."""
        push, self.background = self.background, None
        assert push is not None
        self._record(push.wait())

    def _record(self, step: int | None) -> None:
        _exit.failure = None
        self._buffers.after_exchange()
        if step is not None and step < self.step and not self._launcher.is_site:
            if self._launcher.recovers_exactly:
                self._launcher.stop_run("the run has rolled back, and the script would not repeat its steps")
            warn(
                "skipped-steps",
                "the run has rolled back to a checkpoint, and the script does not repeat the steps that it "
                "has taken or the weights that it has loaded since",
                hint="a shorter `--checkpoint-every` loses less",
            )
        self.step = self.step if step is None else step
        self.has_no_more_steps = step is None

    def must_stop(self) -> bool:
        """Whether the last reply has ended the training."""
        client = self._client
        if self.has_no_more_steps and client.is_open() and not client.is_idle() and client.is_federation():
            warn(
                "ignored-steps",
                "too few sites are still training for a quorum, so the remaining steps of worker "
                f"{self._launcher.rank} have no effect",
                hint="this is expected for a site that joined late, or that has more epochs than the others",
            )
        return self.has_no_more_steps or client.is_stopping()
