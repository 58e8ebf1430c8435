"""Federated learning with a user-defined function that trains one client."""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from ._errors import refused, with_hint
from ._launcher import FEDERATED_MODES, launcher
from ._layout import Arrays, Flat, FlatLayout
from ._windlass import Client, Refused, RunEnded

Fit = Callable[[Arrays, dict[str, Any]], tuple[Sequence[ArrayLike], int, dict[str, Any]]]


class Diverged(RunEnded):
    """Parameters are no longer finite. `what` names them."""

    def __init__(self, what: str) -> None:
        problem = f"training diverged: {what} contains NaN or infinity"
        super().__init__(with_hint(problem, hint="lower the learning rate, or check the clients' data"))


@contextlib.contextmanager
def aborting_on_error(run: Client) -> Iterator[None]:
    """Fails the run for all workers if training diverges or Windlass rejects what a client has returned."""
    try:
        yield
    except (Diverged, Refused) as error:
        # Another worker may already have ended the run.
        with contextlib.suppress(RunEnded):
            run.abort(str(error).replace("\nhint: ", "; hint: "), diverged=isinstance(error, Diverged))
        raise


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
            where `config` has the keys `"client"` (from 0), `"clients"` and `"round"`. It returns the new
            parameters, the client's number of examples, and a dict of metrics, of which `"loss"` is reported.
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
        Refused: If `clients` or `rounds` is less than 1, or the mode is not federated.
        RunEnded: If a parameter becomes NaN or infinite, the run fails, or the servers cannot be reached.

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

    def train(client: int, round_: int) -> tuple[Any, int, float]:
        """Returns the client's pseudo-gradient, number of examples and loss."""
        config = {"client": client, "clients": clients, "round": round_}
        trained, examples, metrics = fit(layout.unpack(values), config)
        delta = np.empty_like(values)
        layout.pack(trained, delta)
        np.subtract(values, delta, out=delta)
        _check_finite(delta, f"the update of client {client} in round {round_}")
        return delta, examples, float(metrics.get("loss", math.nan))

    connection = launcher()
    if connection is None:
        for round_ in range(rounds):
            deltas = [train(client, round_)[:2] for client in range(clients)]
            total = sum(examples for _, examples in deltas)
            values = values - sum(delta * np.float32(examples / total) for delta, examples in deltas)
        _check_finite(values, "the final model")
        return layout.unpack(values)
    if connection.mode not in FEDERATED_MODES:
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
    with aborting_on_error(run):
        step = run.pull(values)
        if connection.mode != "fedavg":
            updates = connection.client_updates or rounds * clients
            for round_ in range(rounds):
                for client in run.assigned():
                    if step is not None and round_ * clients + client < updates:
                        delta, examples, loss = train(client, round_)
                        step = run.push_pull([delta], examples, loss, values, client)
            step = None
        # If a server fails, the run can roll back to an earlier round even after the last one.
        while step is not None or (step := run.result(values)) is not None:
            for client in run.clients():
                run.push(*train(client, step), client)
            step = run.pull(values)
        _check_finite(values, "the final model")
    run.leave()
    return layout.unpack(values)


def _check_finite(values: Flat, what: str) -> None:
    if not np.isfinite(values).all():
        raise Diverged(what)
