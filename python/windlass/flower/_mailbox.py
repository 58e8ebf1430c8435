"""The files through which an app's own loop reaches the other workers, in `flower/` of the run directory.

    requests/RANK/ID   a message for a client of this worker, until the worker has replied
    replies/ID         the reply, until the ServerApp has taken it
    states/CLIENT/ID   `context.state` after the client's latest messages
    closed             exists once the ServerApp has returned

Messages are not synced to disk, because such a run cannot be resumed.
"""

from pathlib import Path
from typing import Any, NamedTuple

from .._state import _tree
from .._state._tree_files import StateVersions, TreeFiles


class Request(NamedTuple):
    """A message for one client."""

    # Increases with every message of the run.
    id: int
    client: int
    # Counts the messages to this client, and so does not depend on the order in which threads send.
    number: int
    instruction: dict[str, Any]


class Mailbox(TreeFiles):
    """One run's messages. A worker that restarts continues with the request that it was answering."""

    def __init__(self, run_directory: Path) -> None:
        super().__init__(run_directory / "flower")
        self._states = StateVersions(self.directory / "states")

    def send(self, rank: int, request: Request) -> None:
        self._write_bytes(f"requests/{rank}/{request.id}", _tree.dumps(list(request)), is_durable=False)

    def next_request(self, rank: int) -> Request | None:
        ids = self._numbers(f"requests/{rank}")
        return Request(*self._read(f"requests/{rank}/{ids[0]}")) if ids else None

    def reply(self, rank: int, request: Request, reply: dict[str, Any]) -> None:
        self._write_bytes(f"replies/{request.id}", _tree.dumps(reply), is_durable=False)
        self._remove([f"requests/{rank}/{request.id}"])

    def take_reply(self, request_id: int) -> Any:
        """Removes a reply and returns it, or None if it has not arrived."""
        if (reply := self._read(f"replies/{request_id}")) is not None:
            self._remove([f"replies/{request_id}"])
        return reply

    def rewind_state(self, request: Request) -> dict[str, Any]:
        """Returns the client's state before this request, and deletes its other versions."""
        self._states.rewind(request.client, request.id)
        self._states.prune(request.client, request.id)
        return self._states.read(request.client, before=request.id)

    def write_state(self, request: Request, state: dict[str, Any]) -> None:
        self._states.write(request.client, request.id, _tree.dumps(state))

    def close(self) -> None:
        self._write("closed", True)

    def is_closed(self) -> bool:
        return (self.directory / "closed").exists()
