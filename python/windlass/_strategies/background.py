"""Runs a push on another thread, while the script takes its next steps."""

import threading
import time
from collections.abc import Callable

from .._runtime import _printed
from .._windlass import Client


class BackgroundPush:
    """A push in progress. Until `wait` has returned, its buffers must not be touched."""

    def __init__(self, client: Client, push_pull: Callable[[], int | None]) -> None:
        self._client = client
        self._result: int | BaseException | None = None
        self._has_ended = False
        client.begin_background_push()
        steps = client.known_steps()
        _printed.steps_after_push = None if steps is None else steps + 1
        self._thread = threading.Thread(target=self._run, args=[push_pull], name="windlass-push")
        self._thread.start()
        if client.is_simulated():
            # Only the clock overlaps the push. A later request must not reach the client first.
            self._thread.join()

    def _run(self, push_pull: Callable[[], int | None]) -> None:
        try:
            self._result = push_pull()
        except BaseException as error:
            self._result = error
        self._has_ended = True

    def is_done(self) -> bool:
        """Whether the push has returned or failed, so that `wait` would not block."""
        if self._client.is_simulated() and not isinstance(self._result, BaseException):
            return self._client.has_reply_arrived()
        return self._has_ended

    def wait(self) -> int | None:
        """Returns what `push_pull` has returned, or raises its error."""
        began = time.monotonic()
        self._client.catch_up()
        self._thread.join()
        _printed.steps_after_push = None
        self._client.waited(time.monotonic() - began)
        if isinstance(self._result, BaseException):
            raise self._result
        return self._result
