"""The grids through which a ServerApp sees its clients."""

import functools
import itertools
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from .._errors import refused, warn
from . import _records
from ._app import App
from ._journal import wait_for


class NodeList(Grid):
    """A grid that only lists the clients. Windlass delivers the messages of a strategy itself."""

    def __init__(self, clients: int) -> None:
        self._clients = clients
        # The module that defines `Run` depends on Flower's version.
        self.set_run(sys.modules[Grid.__module__].Run.create_empty(1))

    @property
    def run(self) -> Any:
        """Flower's description of the run."""
        return self._description

    def set_run(self, run: Any) -> None:
        """Replaces Flower's description of the run."""
        self._description = run

    def get_node_ids(self) -> list[int]:
        """Returns the node ids of all clients."""
        return [_records.node_of(client) for client in range(self._clients)]

    def recipient(self, message: Message) -> int:
        """Returns the client that a message is addressed to."""
        node = message.metadata.dst_node_id
        if not 0 <= (client := _records.client_of(node)) < self._clients:
            raise refused(
                f"a message is addressed to node {node}, which does not exist",
                hint="choose recipients from grid.get_node_ids()",
            )
        return client

    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        """Returns a new message."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Sends messages, and returns their ids."""
        raise refused(
            "a Flower app with its own loop or a `server_fn` requires `--mode fedavg`",
            hint="omit `--mode`, or train with the `start` method that strategies inherit",
        )

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Returns the replies that have arrived, each only once."""
        return [reply for reply in map(self._take_reply, message_ids) if reply is not None]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Returns all replies, in the order of the messages."""
        started, ids = time.monotonic(), self.push_messages(messages)
        replies = [wait_for(functools.partial(self._take_reply, message_id)) for message_id in ids]
        if timeout is not None and time.monotonic() - started > timeout:
            warn(
                "flower-setting",
                f"the ServerApp's timeout of {timeout:g} s is ignored, so it also gets the late replies",
                hint="to simulate a client that misses a round, raise an exception in it",
            )
        return replies

    def _take_reply(self, message_id: str) -> Message | None:
        return None


class LocalGrid(NodeList):
    """A grid that runs the clients in this process, and holds their state in memory."""

    def __init__(self, app: App) -> None:
        super().__init__(app.clients)
        self._app = app
        self._states: dict[int, _records.Encoded] = {}
        self._calls = Counter[int]()
        self._ids = itertools.count(1)
        self._replies: dict[str, Message] = {}
        # The server of a `server_fn` sends from several threads.
        self._delivering = threading.RLock()
        self.outcomes = Outcomes()

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Runs the recipients, and returns the ids under which their replies can be pulled."""
        return [self._push(message) for message in messages]

    def deliver(self, message: Message) -> Message:
        """Returns one client's reply."""
        client = self.recipient(message)
        # A strategy's messages share their content, and a client may modify it.
        copy = _records.decode_instruction(_records.encode_instruction(message), client)
        _records.set_id(copy, message.metadata.message_id)
        with self._delivering:
            self._calls[client] += 1
            before = self._states.get(client, {})
            reply, self._states[client] = self._app.call_client(copy, before, self._calls[client])
        self.outcomes.add(reply)
        return reply

    def _push(self, message: Message) -> str:
        _records.set_id(message, message_id := str(next(self._ids)))
        self._replies[message_id] = self.deliver(message)
        return message_id

    def _take_reply(self, message_id: str) -> Message | None:
        return self._replies.pop(message_id, None)


class Outcomes:
    """A tally of the replies. If no client ever succeeds, the app has a bug rather than dropouts."""

    def __init__(self) -> None:
        # These are by category of message, such as "train" or "query".
        self._successes: set[str] = set()
        self._first_errors: dict[str, str] = {}

    def add(self, reply: Message, category: str | None = None) -> None:
        """Counts a reply, by default in the category of its message type."""
        category = category or reply.metadata.message_type.partition(".")[0]
        if reply.has_error():
            self._first_errors.setdefault(category, str(reply.error.reason))
        else:
            self._successes.add(category)

    def check(self) -> None:
        """Raises `Refused` if every reply to a train message was an error, or every reply of any kind."""
        if "train" in self._first_errors and "train" not in self._successes:
            reason = self._first_errors["train"]
        elif self._first_errors and not self._successes:
            reason = next(iter(self._first_errors.values()))
        else:
            return
        raise refused(
            f"every client failed in every round, the first with {reason}",
            hint="fix the ClientApp; the workers' output has the tracebacks",
        )
