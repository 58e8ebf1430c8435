"""The grids through which a ServerApp sees its clients."""

from collections import Counter
from collections.abc import Iterable
from typing import Any

from flwr.app import Message

from .._errors import refused
from .._windlass import Refused
from . import _records
from ._app import App, client_of, node_of


class NodeList:
    """A grid that only lists the clients. Windlass delivers the messages of a strategy itself."""

    def __init__(self, clients: int) -> None:
        self._clients = clients

    def get_node_ids(self) -> list[int]:
        """Returns the node ids of all clients."""
        return [node_of(client) for client in range(self._clients)]

    def recipient(self, message: Message) -> int:
        """Returns the client that a message is addressed to."""
        node = message.metadata.dst_node_id
        if not 0 <= client_of(node) < self._clients:
            raise refused(
                f"a message is addressed to node {node}, which does not exist",
                hint="choose recipients from grid.get_node_ids()",
            )
        return client_of(node)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        raise refused(
            f"the ServerApp uses grid.{name}, but Windlass does not support messaging clients directly",
            hint="train with the `start` method that strategies inherit, as in FedAvg().start(grid, ...)",
        )


class LocalGrid(NodeList):
    """A grid that runs the clients in this process, and holds their state in memory."""

    def __init__(self, app: App) -> None:
        super().__init__(app.clients)
        self._app = app
        self._states: dict[int, _records.Encoded] = {}
        self._calls = Counter[int]()
        self.outcomes = TrainingOutcomes()

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Returns the clients' replies."""
        return [self.deliver(message) for message in messages]

    def deliver(self, message: Message) -> Message:
        """Returns one client's reply."""
        client, metadata = self.recipient(message), message.metadata
        # A strategy's messages share their content, and a client may modify it.
        content = _records.decode(_records.encode(message.content))
        copy = Message(content, metadata.dst_node_id, metadata.message_type, group_id=metadata.group_id)
        self._calls[client] += 1
        before = _records.decode(self._states.get(client, {}))
        reply, state = self._app.call_client(copy, before, self._calls[client])
        if state is not None:
            self._states[client] = _records.encode(state)
        if metadata.message_type.startswith("train"):
            self.outcomes.add(reply)
        return reply


class TrainingOutcomes:
    """Notices if no client ever trains successfully, which means a bug in the app rather than dropouts."""

    def __init__(self) -> None:
        self._has_success = False
        self._first_error: str | None = None

    def add(self, reply: Message) -> None:
        """Counts a reply to a train message."""
        if not reply.has_error():
            self._has_success = True
        elif self._first_error is None:
            self._first_error = str(reply.error.reason)

    def failure(self) -> Refused | None:
        """Returns an error if every reply so far was one."""
        if self._has_success or self._first_error is None:
            return None
        return refused(
            f"every client failed in every round, the first with {self._first_error}",
            hint="fix the ClientApp; the workers' output has the tracebacks",
        )
