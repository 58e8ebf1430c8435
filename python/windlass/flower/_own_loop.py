"""Delivers the messages of a ServerApp that has its own loop or a `server_fn`.

Such an app may have any number of models and rounds, so the servers hold no model, and only track the
workers. Client C runs on worker C modulo the number of workers. Worker 0 runs its clients in a second
process, because they seed the global generators, which the ServerApp may be using at the same time.
"""

import itertools
import multiprocessing
import threading
from collections import Counter
from collections.abc import Iterable
from multiprocessing.process import BaseProcess
from pathlib import Path

import numpy as np
from flwr.app import Message

from .._errors import note, refused
from .._runtime._launcher import Launcher
from .._state import _model_file, _random
from .._strategies.base import STATE_DICT_FILE
from .._windlass import Client, WindlassError
from . import _records
from ._app import App
from ._grid import NodeList, Outcomes
from ._journal import Journal, wait_for
from ._mailbox import Mailbox, Request
from ._plan import PLAN_FILE

# What the other workers find in the journal in place of a model.
DECLARATION = {"has_own_loop": True}


def serve(app: App, connection: Launcher) -> None:
    """Runs the clients of a worker other than rank 0, until the ServerApp has returned."""
    run = _join(app, connection)
    _answer(app, Mailbox(connection.directory), connection.rank)
    app.calls.finish()
    run.leave()


def _serve_rank_0(arguments: tuple[Path, int, str], run_directory: Path) -> None:
    app = App(*arguments)
    app.calls.is_detached = True
    _answer(app, Mailbox(run_directory), 0)


def _answer(app: App, mailbox: Mailbox, rank: int) -> None:
    parent = multiprocessing.parent_process()

    def poll() -> Request | bool:
        return mailbox.next_request(rank) or mailbox.is_closed() or not (parent is None or parent.is_alive())

    while isinstance(request := wait_for(poll), Request):
        before = mailbox.rewind_state(request)
        reply, after = app.call_client(_message_of(request), before, request.number)
        if before or after:
            mailbox.write_state(request, after)
        mailbox.reply(rank, request, _records.encode_reply(reply, keeps_arrays=True))


class WorkerGrid(NodeList):
    """Rank 0's grid. It joins the run when the ServerApp first sends, and leaves at the end of a `with`."""

    _run: Client
    _own_clients: BaseProcess

    def __init__(self, app: App, connection: Launcher) -> None:
        super().__init__(app.clients)
        self._app, self._connection, self._outcomes = app, connection, Outcomes()
        self._calls, self._ids = Counter[int](), itertools.count(1)
        self._journal, self._mailbox = Journal(connection.directory), Mailbox(connection.directory)
        # The messages that the clients have yet to answer, without their content.
        self._pending: dict[str, Message] = {}
        self._sending = threading.Lock()
        self._accepts_messages = True
        self.has_own_loop = False
        # A ServerApp that started over could overwrite its results before its first message.
        if self._journal.declaration() == DECLARATION:
            self._check_is_new()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not self.has_own_loop:
            return
        try:
            if error is None or isinstance(error, SystemExit) and not error.code:
                self._finish()
        finally:
            self._own_clients.kill()

    def reject_messages(self) -> None:
        """Reserves the workers for the rounds of the servers."""
        self._accepts_messages = False

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Sends messages, and returns their ids without waiting for any client."""
        messages = list(messages)
        with self._sending:
            if not self.has_own_loop:
                self._begin()
            if messages and not self._calls:
                _make_noise_unpredictable()
            return [self._send(message) for message in messages]

    def _begin(self) -> None:
        if not self._accepts_messages:
            raise refused(
                "the ServerApp sends messages itself, after it has started a strategy on the servers",
                hint="call `grid.push_messages([])` before `start`, so that the app runs its own loop",
            )
        self._check_is_new()
        self._journal.declare(DECLARATION)
        self._run = _join(self._app, self._connection)
        self._own_clients = multiprocessing.get_context("spawn").Process(
            target=_serve_rank_0, args=(self._app.arguments, self._connection.directory)
        )
        self._own_clients.start()
        self.has_own_loop = True
        note(
            "the app runs its own loop, so Windlass only delivers its messages: the run records no model, "
            "rounds or metrics, and cannot be resumed"
        )

    def _check_is_new(self) -> None:
        if (self._connection.directory / PLAN_FILE).exists():
            raise refused(
                "a Flower app with its own loop or a `server_fn` cannot resume a run, or continue after "
                "worker 0 is lost",
                hint="start a new run, in which the app can load a model that it has saved",
            )

    def _rank_of(self, message: Message) -> int:
        return self.recipient(message) % self._connection.size

    def _send(self, message: Message) -> str:
        client, instruction = self.recipient(message), _records.encode_instruction(message)
        self._calls[client] += 1
        request = Request(next(self._ids), client, self._calls[client], instruction)
        _records.set_id(message, message_id := str(request.id))
        self._mailbox.send(self._rank_of(message), request)
        self._pending[message_id] = _message_of(request._replace(instruction=instruction | {"content": {}}))
        return message_id

    def _take_reply(self, message_id: str) -> Message | None:
        if message_id not in self._pending:
            return None
        if (encoded := self._mailbox.take_reply(int(message_id))) is None:
            if (code := self._own_clients.exitcode) is not None:
                raise WindlassError(f"the process that runs the clients of worker 0 has exited with {code}")
            return None
        reply = _records.decode_reply(encoded, self._pending.pop(message_id))
        self._outcomes.add(reply)
        return reply

    def _finish(self) -> None:
        while self._pending:
            wait_for(lambda: self.pull_messages(list(self._pending)) or None)
        self._outcomes.check()
        # The model file marks a run as complete. This one has no tensors, and replaces the placeholder.
        _model_file.write(self._connection.directory / STATE_DICT_FILE, {})
        self._mailbox.close()
        self._own_clients.join()
        self._app.calls.finish()
        self._run.leave()


def _join(app: App, connection: Launcher) -> Client:
    """Joins a run whose only round never closes. That round needs every client, and so every worker."""
    variables, values = [("placeholder", (1,))], np.zeros(1, np.float32)
    return connection.join(
        variables, values, clients=app.clients, rounds=1, has_client_state=True, drives_clients=True
    )


def _message_of(request: Request) -> Message:
    message = _records.decode_instruction(request.instruction, request.client)
    _records.set_id(message, str(request.id))
    return message


def _make_noise_unpredictable() -> None:
    """Flower draws the noise for differential privacy from NumPy. It must not follow from the run's seed."""
    if "numpy" in _random.unseeded():
        np.random.seed()
