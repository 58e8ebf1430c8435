"""Federated learning: trains clients, each by a function of the user's."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from ._launcher import launcher
from ._run import _FEDERATED, Arrays, Flat
from ._windlass import Refused

Fit = Callable[[Arrays, dict[str, Any]], tuple[Sequence[ArrayLike], int, dict[str, Any]]]


def train_clients(
    fit: Fit,
    parameters: Sequence[ArrayLike],
    *,
    clients: int,
    rounds: int,
    fraction: float = 1.0,
    evaluate: Callable[[Arrays], Any] | None = None,
) -> Arrays:
    """Trains these parameters on the data of all clients, and returns what they have learned.

    `fit(parameters, config)` trains one client, `config["client"]` of `config["clients"]`, and returns the
    new parameters, the number of its examples, and metrics. In fedavg there are so many rounds; in fedbuff
    and fedasync each client is trained so many times. A round of fedavg asks a `fraction`
    of the clients. `evaluate(parameters)` returns an accuracy, or numbers by name. A process of its own calls
    it during the training.
    """
    if clients < 1 or rounds < 1:
        raise Refused(f"clients is {clients} and rounds is {rounds}; both must be at least 1")
    flat = Flat(parameters)
    start = np.empty(flat.size, np.float32)
    flat.pack(parameters, start)

    def train(client: int, step: int) -> tuple[Any, int, float]:
        config = {"client": client, "clients": clients, "round": step}
        learned, examples, metrics = fit(flat.unpack(start), config)
        change = np.empty_like(start)
        flat.pack(learned, change)
        np.subtract(start, change, out=change)
        return change, examples, float(metrics.get("loss", math.nan))

    found = launcher()
    if found is None:
        for step in range(rounds):
            changes = [train(client, step)[:2] for client in range(clients)]
            total = sum(examples for _, examples in changes)
            start = start - sum(change * np.float32(examples / total) for change, examples in changes)
        return flat.unpack(start)
    if found.mode not in _FEDERATED:
        raise Refused(f"--mode {found.mode} trains no clients; take --mode fedavg, fedbuff or fedasync")
    variables = [(f"parameter{index}", np.shape(array)) for index, array in enumerate(parameters)]
    if found.is_evaluator and evaluate is not None:
        found.evaluate(variables, start, lambda values: evaluate(flat.unpack(values)))
    more: dict[str, Any] = {"clients": clients, "rounds": rounds, "fraction": fraction}
    run = found.join(variables, start, evaluates=evaluate is not None, **more)
    now = run.pull(start)
    if found.mode != "fedavg":
        for turn in range(rounds):
            for client in run.assigned():
                if now is not None:
                    change, examples, loss = train(client, turn)
                    now = run.push_pull([change], examples, loss, start, client)
        now = None
    # A run that loses a server may go back to a round before its last.
    while now is not None or (now := run.result(start)) is not None:
        for client in run.clients():
            run.push(*train(client, now), client)
        now = run.pull(start)
    run.leave()
    return flat.unpack(start)
