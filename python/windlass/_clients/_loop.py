"""The loop in which a worker trains simulated clients, for `train_clients` and for Flower apps."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from .._errors import with_hint
from .._runtime import _agreement, _opacus
from .._runtime._federation import discard_update
from .._runtime._generators import Generators
from .._runtime._launcher import Launcher, launcher_if_training
from .._runtime._replace import replaced
from .._session import session
from .._state import _random
from .._state._devices import may_use_gpus
from .._state._layout import Flat
from .._windlass import Client, Refused, RunEnded, WindlassError


class Update(NamedTuple):
    """What a client pushes."""

    # The global model minus the trained one.
    delta: Flat
    weight: int
    loss: float
    work: int | None = None


# Trains a client, given its number and the round. Outside fedavg, it returns None if the client has failed.
Train = Callable[[int, int], Update | None]


class Diverged(RunEnded):
    """Parameters are no longer finite. `what` names them."""

    def __init__(self, what: str) -> None:
        problem = f"training diverged: {what} contains NaN or infinity"
        super().__init__(with_hint(problem, hint="lower the learning rate, or check the clients' data"))


@contextlib.contextmanager
def _aborting_on_error(run: Client) -> Iterator[None]:
    """Fails the run if training diverges or Windlass rejects what a client has returned.

    In a federation only this site leaves. It does so for any error, so that no round waits for it.
    """
    try:
        yield
    except Exception as error:
        is_site_error = run.is_federation() and not isinstance(error, WindlassError)
        if is_site_error or isinstance(error, (Diverged, Refused)):
            # Another worker may already have ended the run.
            with contextlib.suppress(RunEnded):
                run.abort(str(error), diverged=isinstance(error, Diverged))
        raise


class ClientCalls:
    """The seeding and the checks around each call of a function that trains or evaluates one client."""

    def __init__(self, *functions: Any) -> None:
        # These follow the script's seed if it has set one, and otherwise that of the run.
        with _random.preserved():
            self._seeds = _random.draw_seeds()
        self._count = 0
        self._generators = Generators(functions)
        # Whether this process only runs clients for a worker, and has no connection of its own.
        self.is_detached = False

    @contextlib.contextmanager
    def client(self, *numbers: int) -> Iterator[None]:
        """Gives a call the random numbers of its client and round, and passes on the metrics it logs."""
        if self.is_detached:
            self._seed(*numbers)
            with self._generators.reseeded(*numbers):
                yield
            return
        link = launcher_if_training()
        if link is None or (run := link.client) is None:
            yield
            return
        if link.is_site:
            # Noise that a site adds must not follow from the study's seed.
            yield
            _opacus.check_seed()
            return
        self._seed(*numbers)
        is_checked = link.size > 1 and self._count <= max(_agreement.STEPS)
        check = self._generators.recording_draws() if is_checked else contextlib.nullcontext()
        log = functools.partial(log_for_client, run)
        with replaced(session, client_log=log), self._generators.reseeded(*numbers), check:
            yield
        _opacus.check_seed()
        if self._count in _agreement.STEPS:
            _agreement.compare(link)

    def _seed(self, *numbers: int) -> None:
        self._count += 1
        # A script may create its generator during the first call.
        if self._count <= 2:
            self._generators.find()
        _random.reseed(*self._seeds, 1, *numbers, has_gpus=may_use_gpus())
        self._generators.reseed_keras(1, *numbers)

    def finish(self) -> None:
        """Makes all workers draw the same numbers again. Call this before leaving the run."""
        if (link := launcher_if_training()) is not None:
            _random.reseed(*self._seeds, 0)
            self._generators.reseed_keras(0)
            _agreement.compare(link)


class ClientLoop:
    """A worker's part in a run that it has joined. `values` holds the global model."""

    def __init__(self, link: Launcher, values: Flat, calls: ClientCalls) -> None:
        assert link.client is not None
        self._link, self._run, self._values, self._calls = link, link.client, values, calls
        # The step of this process's first pull. It is above 0 after a restart.
        self.first_step: int | None = None

    def run_rounds(self, train_round: Callable[[int], None]) -> None:
        """Calls `train_round` whenever fedavg selects clients of this worker, and then leaves the run."""
        with self._until_done() as round_:
            while round_ is not None or (round_ := self._fetch_result()) is not None:
                train_round(round_)
                round_ = self._run.pull(self._values)

    def train_round(self, train: Train, round_: int) -> None:
        """Pushes the update of each selected client as soon as it has trained."""
        for client in self._run.clients():
            if update := self._finite_update(train, client, round_):
                self._run.push(update.delta, update.weight, update.loss, client, work=update.work)
            if self._run.has_new_clients():
                break

    def run_without_rounds(self, train: Train, clients: int, rounds: int) -> None:
        """Trains each client `rounds` times, or less if a comparison says so, and then leaves the run."""
        run, budget = self._run, self._link.client_updates or rounds * clients
        with self._until_done() as step:
            for round_, client in ((round_, client) for round_ in range(rounds) for client in run.assigned()):
                if step is None:
                    break
                if round_ * clients + client >= budget:
                    continue
                if update := self._finite_update(train, client, round_):
                    delta, weight, loss, work = update
                    self._link.report_obstacle("its clients would start again from their first round")
                    step = run.push_pull([delta], weight, loss, self._values, client, work=work)
                else:
                    step = run.pull(self._values)
            while self._fetch_result() is not None:
                pass

    @contextlib.contextmanager
    def _until_done(self) -> Iterator[int | None]:
        with _aborting_on_error(self._run):
            self.first_step = self._run.pull(self._values)
            yield self.first_step
            check_finite(self._values, "the final model")
        self._calls.finish()
        self._run.leave()

    def _fetch_result(self) -> int | None:
        """Fetches the final model. Returns a step instead if a server has failed, and the run rolls back."""
        return self._run.result(self._values)

    def _finite_update(self, train: Train, client: int, round_: int) -> Update | None:
        try:
            return train(client, round_)
        except Diverged:
            discard_update(self._run, client)
            return None


def check_finite(values: Flat, what: str) -> None:
    """Raises `Diverged` unless all elements are finite."""
    if not np.isfinite(values).all():
        raise Diverged(what)


def log_for_client(run: Client, metrics: dict[str, float]) -> None:
    """Reports custom metrics. If that fails, the push that follows rejoins, or reports the end."""
    with contextlib.suppress(RunEnded):
        run.log(metrics)
