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
        # Whether the push has returned or failed, so that `wait` would not block.
        self.is_done = False
        steps = client.known_steps()
        _printed.steps_after_push = None if steps is None else steps + 1
        self._thread = threading.Thread(target=self._run, args=[push_pull], name="windlass-push")
        self._thread.start()

    def _run(self, push_pull: Callable[[], int | None]) -> None:
        try:
            self._result = push_pull()
        except BaseException as error:
            self._result = error
        self.is_done = True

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
