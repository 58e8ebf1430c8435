"""Federated learning with a user-defined function that trains one client."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from .._errors import refused
from .._runtime._client_state import LatestStates, StatesByRound, serialize
from .._runtime._launcher import Launcher, launcher
from .._state import _statistics, _tree
from .._state._layout import Arrays, Flat
from ._fit import ClientFunction, Fit
from ._loop import ClientLoop, Update, check_finite
from ._site import train_at_site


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

    Windlass assigns the clients to the workers. Without the launcher, this function runs FedAvg in a single
    process, trains every client in every round, and does not call `evaluate`.

    Under `windlass site`, the function trains one client for as many rounds as the study has. That client's
    number is the site's position among the study's invitations.

    Args:
        fit: A function that trains one client, like Flower's `NumPyClient.fit`. It is called as
            `fit(parameters, config)`. `config` has the keys `"client"` (from 0), `"clients"`, `"round"` and
            `"state"`. In fedavg, `config` also has the key `"cohort"`, which is the number of updates in a
            full round. `fit` returns the new parameters, the client's number of examples, and a dict of
            metrics. The numeric metrics are logged. The metric `"work"` is the number of examples processed,
            counting repetitions. `config["state"]` is a dict that the client retains between rounds. In
            fedavg, a change to this dict is retained only if the client's update is used in the round.
        parameters: The initial parameters, as a list of arrays.
        clients: The number of clients.
        rounds: The number of rounds in fedavg, or how many times each client trains in fedbuff and fedasync.
            `--rounds` overrides this argument.
        fraction: The fraction of the clients sampled in each fedavg round. `--fraction` and `--cohort`
            override this argument.
        evaluate: A function that takes the list of arrays and returns an accuracy or a dict of metrics.
            A separate process calls the function during training. In a study, each site calls the function on
            every global model. The results are weighted by each site's number of training examples, unless
            the function returns `(metrics, examples)`.

    Returns:
        The final parameters, with the shapes and dtypes of `parameters`. Integer arrays are rounded. Integer
        arrays and BatchNorm's running statistics are averaged without a server optimizer or a codec. The
        running statistics are recognized if the arrays are in the order of a `state_dict` or of Keras's
        `get_weights`.

    Raises:
        Refused: If `clients` or `rounds` is less than 1, the mode is not federated, a client has no
            examples, or a client's state cannot be saved.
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
    link, function = launcher(), ClientFunction(fit, parameters)
    values = np.empty(function.layout.size, np.float32)
    function.layout.pack(parameters, values)
    if link is None:
        _train_alone(function, values, clients, rounds)
    elif not link.is_federated:
        raise refused(
            f"train_clients() requires a federated mode, but the mode is `{link.mode}`",
            hint="use `--mode fedavg`, `--mode fedbuff` or `--mode fedasync`",
        )
    elif link.is_site:
        train_at_site(link, function, values, clients, evaluate)
    elif link.is_evaluator and evaluate is not None:
        link.serve_evaluations(
            function.variables, values, lambda flat: evaluate(function.layout.unpack(flat))
        )
    else:
        _simulate(link, function, values, clients, rounds, fraction=fraction, evaluates=evaluate is not None)
    return function.layout.unpack(values)


def _train_alone(function: ClientFunction, values: Flat, clients: int, rounds: int) -> None:
    states = [serialize({}, client) for client in range(clients)]
    for round_ in range(rounds):
        updates = []
        for client in range(clients):
            config = {"client": client, "clients": clients, "cohort": clients, "round": round_}
            update, states[client] = function.train(values, config, _tree.loads(states[client]), run=None)
            updates.append(update)
        total = sum(update.weight for update in updates)
        values -= sum(update.delta * np.float32(update.weight / total) for update in updates)
    check_finite(values, "the final model")


def _simulate(
    link: Launcher, function: ClientFunction, values: Flat, clients: int, rounds: int, **options: Any
) -> None:
    options["updates"] = _statistics.update_rules(len(function.variables), function.statistics)
    options["dtypes"] = function.layout.dtypes
    run = link.join(function.variables, values, clients=clients, rounds=rounds, **options)
    states = (StatesByRound if link.mode == "fedavg" else LatestStates)(link.directory)
    counts = {"clients": clients} | ({"cohort": cohort} if (cohort := run.cohort()) else {})

    def train(client: int, round_: int) -> Update:
        config = {"client": client, "round": round_, **counts}
        update, state = function.train(values, config, states.load(client, round_), run)
        states.save(client, round_, state)
        return update

    if not link.is_private:
        run.report_ready((function.layout.shapes, _tree.digest([values])) if link.rank == 0 else None)
    loop = ClientLoop(link, values, function.calls)
    if link.mode == "fedavg":
        loop.run_rounds(functools.partial(loop.train_round, train))
    else:
        loop.run_without_rounds(train, clients, rounds)
