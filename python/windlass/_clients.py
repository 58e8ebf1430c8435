"""Federated learning with a user-defined function that trains one client."""

import contextlib
import dataclasses
import functools
import math
import numbers
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from ._errors import refused, warn, with_hint
from ._runtime import _agreement, _opacus
from ._runtime._client_state import ClientStates, LatestStates, StatesByRound, StatesInMemory, serialize
from ._runtime._federation import discard_update
from ._runtime._generators import Generators
from ._runtime._launcher import launcher, launcher_if_training
from ._session import session
from ._state import _random, _tree
from ._state._devices import may_use_gpus
from ._state._layout import Arrays, Flat, FlatLayout
from ._windlass import Client, Refused, RunEnded, WindlassError

Fit = Callable[[Arrays, dict[str, Any]], tuple[Sequence[ArrayLike], int, dict[str, Any]]]

# The most work that the servers accept for one push.
_WORK_MAX = 1 << 40


class Diverged(RunEnded):
    """Parameters are no longer finite. `what` names them."""

    def __init__(self, what: str) -> None:
        problem = f"training diverged: {what} contains NaN or infinity"
        super().__init__(with_hint(problem, hint="lower the learning rate, or check the clients' data"))


@contextlib.contextmanager
def aborting_on_error(run: Client) -> Iterator[None]:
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
                run.abort(str(error).replace("\nhint: ", "; hint: "), diverged=isinstance(error, Diverged))
        raise


class ClientCalls:
    """Surrounds the calls of a function that trains or evaluates one client."""

    def __init__(self, *functions: Any) -> None:
        # These follow the script's seed if it has set one, and otherwise that of the run.
        with _random.preserved():
            self._seeds = _random.draw_seeds()
        self._count = 0
        self._generators = Generators(functions)

    @contextlib.contextmanager
    def client(self, *numbers: int) -> Iterator[None]:
        """Gives a call the random numbers of its client and round, and passes on the metrics it logs."""
        link = launcher_if_training()
        if link is None or (run := link.client) is None:
            yield
            return
        self._count += 1
        # A script may create its generator during the first call.
        if self._count <= 2:
            self._generators.find()
        _random.reseed(*self._seeds, 1, *numbers, has_gpus=may_use_gpus())
        self._generators.reseed_keras(1, *numbers)
        is_checked = link.size > 1 and self._count <= max(_agreement.STEPS)
        session.client_log = functools.partial(_log, run)
        try:
            check = self._generators.recording_draws() if is_checked else contextlib.nullcontext()
            with self._generators.reseeded(*numbers), check:
                yield
        finally:
            session.client_log = None
        _opacus.check_seed()
        if self._count in _agreement.STEPS:
            _agreement.compare(link)

    def finish(self) -> None:
        """Makes all workers draw the same numbers again. Call this before leaving the run."""
        if (link := launcher_if_training()) is not None:
            _random.reseed(*self._seeds, 0)
            self._generators.reseed_keras(0)
            _agreement.compare(link)


def train_clients(
    fit: Fit,
    parameters: Sequence[ArrayLike],
    *,
    clients: int,
    rounds: int,
    fraction: float = 1.0,
    evaluate: Callable[[Arrays], Any] | None = None,
) -> Arrays:
    """Runs federated learning, with `--mode fedavg`, `fedbuff` or `fedasync`.

    Windlass assigns the clients to the workers. Without the launcher, this runs FedAvg in a single process,
    trains every client in every round, and does not call `evaluate`.

    Args:
        fit: Trains one client, like Flower's `NumPyClient.fit`. It is called as `fit(parameters, config)`,
            where `config` has the keys `"client"` (from 0), `"clients"`, `"round"` and `"state"`, and in
            fedavg also `"cohort"`, the number of updates in a full round. It returns the new parameters, the
            client's number of examples, and a dict of metrics, whose numbers are logged. The metric `"work"`
            is the number of examples processed, counting repetitions. `config["state"]` is a dict that the
            client retains between rounds. In fedavg, a change to it counts only if the update does.
        parameters: The initial parameters, as a list of arrays.
        clients: The number of clients.
        rounds: The number of rounds in fedavg, or how many times each client trains in fedbuff and fedasync.
        fraction: The fraction of the clients sampled in each fedavg round. `--fraction` and `--cohort`
            override it.
        evaluate: A function that takes the list of arrays and returns an accuracy or a dict of metrics.
            A separate process calls it during training.

    Returns:
        The final parameters, with the shapes and dtypes of `parameters`. Integer arrays are averaged and
        rounded, and never pass through a server optimizer.

    Raises:
        Refused: If `clients` or `rounds` is less than 1, the mode is not federated, a client has no
            examples, or its state cannot be saved.
        RunEnded: If training diverges, the run fails, or the servers cannot be reached.

    Example:
        def fit(parameters, config):
            x, y = load_data(config["client"])
            return train_locally(parameters, x, y), len(x), {}

        weight, bias = windlass.train_clients(fit, [weight, bias], clients=10, rounds=20)
    """
    if clients < 1 or rounds < 1:
        raise refused(
            f"train_clients() got clients={clients} and rounds={rounds}", hint="both must be at least 1"
        )
    layout = FlatLayout(parameters)
    values = np.empty(layout.size, np.float32)
    layout.pack(parameters, values)

    connection, calls = launcher(), ClientCalls(fit)
    if connection is None:
        trainer = _Trainer(fit, calls, layout, clients, StatesInMemory(), None)
        for round_ in range(rounds):
            results = [trainer.train(values, client, round_) for client in range(clients)]
            total = sum(result.examples for result in results)
            values = values - sum(result.delta * np.float32(result.examples / total) for result in results)
        _check_finite(values, "the final model")
        return layout.unpack(values)
    if not connection.is_federated:
        raise refused(
            f"train_clients() requires a federated mode, but the mode is `{connection.mode}`",
            hint="use `--mode fedavg`, `--mode fedbuff` or `--mode fedasync`",
        )
    variables = [(f"parameter{index}", shape) for index, shape in enumerate(layout.shapes)]
    if connection.is_evaluator and evaluate is not None:
        connection.serve_evaluations(variables, values, lambda flat: evaluate(layout.unpack(flat)))
    options: dict[str, Any] = {"clients": clients, "rounds": rounds, "fraction": fraction}
    is_integer = [np.asarray(array).dtype.kind in "iub" for array in parameters]
    if any(is_integer):
        options["updates"] = [{"by": "change"} if i else {"by": "optimizer", "rate": 1.0} for i in is_integer]
    run = connection.join(variables, values, evaluates=evaluate is not None, **options)
    states = (StatesByRound if connection.mode == "fedavg" else LatestStates)(connection.directory)
    trainer = _Trainer(fit, calls, layout, clients, states, run)
    with aborting_on_error(run):
        if not connection.is_private:
            run.report_ready((layout.shapes, _tree.digest([values])) if connection.rank == 0 else None)
        step = run.pull(values)
        if connection.mode != "fedavg":
            updates = connection.client_updates or rounds * clients
            for round_ in range(rounds):
                for client in run.assigned():
                    if step is not None and round_ * clients + client < updates:
                        try:
                            delta, examples, loss, work = trainer.train(values, client, round_)
                            step = run.push_pull([delta], examples, loss, values, client, work=work)
                        except Diverged:
                            discard_update(run, client)
                            step = run.pull(values)
            step = None
        # If a server fails, the run can roll back to an earlier round even after the last one.
        while step is not None or (step := run.result(values)) is not None:
            for client in run.clients():
                try:
                    delta, examples, loss, work = trainer.train(values, client, step)
                    run.push(delta, examples, loss, client, work=work)
                except Diverged:
                    discard_update(run, client)
                if run.has_new_clients():
                    break
            step = run.pull(values)
        _check_finite(values, "the final model")
    calls.finish()
    run.leave()
    return layout.unpack(values)


class _Update(NamedTuple):
    delta: Flat
    examples: int
    loss: float
    work: int | None


@dataclasses.dataclass
class _Trainer:
    """Calls `fit` for one client at a time."""

    fit: Fit
    calls: ClientCalls
    layout: FlatLayout
    clients: int
    states: ClientStates
    run: Client | None

    def train(self, values: Flat, client: int, round_: int) -> _Update:
        """Returns a client's update and saves its state, unless it raises `Diverged`."""
        state = self.states.load(client, round_)
        config: dict[str, Any] = {"client": client, "clients": self.clients, "round": round_, "state": state}
        if cohort := self.clients if self.run is None else self.run.cohort():
            config["cohort"] = cohort
        with self.calls.client(client, round_):
            trained, examples, metrics = self.fit(self.layout.unpack(values), config)
        if self.run is not None:
            if examples < 1:
                raise refused(
                    f"fit() returned {examples} examples for client {client} in round {round_}",
                    hint="give every client at least one example, or use fewer clients",
                )
            _log_metrics(self.run, metrics)
        delta = self.layout.subtract(values, trained)
        _check_finite(delta, f"the update of client {client} in round {round_}")
        self.states.save(client, round_, serialize(config.get("state", state), client))
        return _Update(delta, examples, float(metrics.get("loss", math.nan)), _work(metrics))


def _work(metrics: dict[str, Any]) -> int | None:
    work = _as_number(metrics.get("work"))
    if work is not None and work.is_integer() and 1 <= work <= _WORK_MAX:
        return int(work)
    if "work" in metrics:
        warn(
            "invalid-metric",
            "the metric `work` is not a whole number from 1 to 2^40, so the update's work is its examples",
            hint="return the number of examples processed in all local epochs, or rename the metric",
        )
    return None


def _log_metrics(run: Client, metrics: dict[str, Any]) -> None:
    """Logs the numbers among a client's metrics, except for the loss, which its push carries."""
    logged = {str(name): _as_number(value) for name, value in metrics.items() if name != "loss"}
    try:
        if found := {name: value for name, value in logged.items() if value is not None}:
            _log(run, found)
    except Refused as error:
        warn(
            "omitted-metrics",
            f"the metrics that fit() has returned are not logged: {error}",
            hint="return fewer or shorter names",
        )


def _log(run: Client, metrics: dict[str, float]) -> None:
    # The push that follows rejoins, or reports the end.
    with contextlib.suppress(RunEnded):
        run.log(metrics)


def _as_number(value: Any) -> float | None:
    """Accepts the scalar tensors of any framework too."""
    if getattr(value, "shape", None) == () and hasattr(value, "item"):
        value = value.item()
    return float(value) if isinstance(value, numbers.Real) else None


def _check_finite(values: Flat, what: str) -> None:
    if not np.isfinite(values).all():
        raise Diverged(what)
