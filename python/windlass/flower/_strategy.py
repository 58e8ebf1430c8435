"""Translates a Flower strategy into settings of the servers."""

import contextlib
import math
import random
from collections.abc import Iterator
from typing import Any, NamedTuple

from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvg, FedAvgM, FedYogi, Result, Strategy

from .._errors import warn

# `App.run_server` replaces this method.
_FLOWER_START = Strategy.start


class ServerOptimizer(NamedTuple):
    """The optimizer that replaces a strategy's `aggregate_train`, in one round."""

    spec: str
    lr: float


def has_custom_aggregation(strategy: Any) -> bool:
    """Whether the servers cannot aggregate as the strategy does, so that it must do so itself."""
    aggregation = _aggregation(strategy)
    optimizer_state = (getattr(strategy, name, None) for name in ("momentum_vector", "m_t", "v_t"))
    return aggregation is None or aggregation is not FedAvg and any(optimizer_state)


def innermost(strategy: Any) -> Any:
    """Returns the strategy inside any wrappers, such as those for differential privacy."""
    while not isinstance(strategy, FedAvg) and hasattr(strategy, "strategy"):
        strategy = strategy.strategy
    return strategy


def server_optimizer(strategy: Any, round_: int) -> ServerOptimizer | None:
    """Returns the optimizer for a round, or None if the strategy only averages."""
    aggregation = _aggregation(strategy)
    if aggregation is FedAvgM and strategy.server_opt:
        momentum = max(float(strategy.server_momentum), 0.0)
        return ServerOptimizer(f"momentum:mu={momentum}", float(strategy.server_learning_rate))
    if aggregation not in (FedAdagrad, FedAdam, FedYogi):
        return None
    beta1, beta2, tau, eta = map(float, (strategy.beta_1, strategy.beta_2, strategy.tau, strategy.eta))
    # Flower starts the second moment at 0, and the servers' default is the paper's tau^2.
    settings = f"beta1={beta1},tau={tau},v0=0"
    if aggregation is FedAdagrad:
        return ServerOptimizer(f"fedadagrad:{settings}", eta)
    if aggregation is FedYogi:
        return ServerOptimizer(f"fedyogi:{settings},beta2={beta2}", eta)
    # Flower's bias correction counts from 2 in the first round.
    correction = math.sqrt(1 - beta2 ** (round_ + 1)) / (1 - beta1 ** (round_ + 1))
    return ServerOptimizer(f"fedadam:{settings},beta2={beta2}", eta * correction)


def uniform_cohort(strategy: Any, clients: int) -> int | None:
    """Returns the number of clients per round, or None if a subclass may select them in another way."""
    is_built_in = isinstance(strategy, FedAvg) and type(strategy).__module__.startswith("flwr.")
    if not is_built_in or "configure_train" in vars(strategy):
        return None
    return min(max(int(clients * strategy.fraction_train), int(strategy.min_train_nodes), 1), clients)


def limit_minimum_nodes(strategy: Any, clients: int) -> None:
    """Lowers the strategy's minimum numbers of nodes, since it would wait forever for more clients."""
    strategy = innermost(strategy)
    for name in ("min_train_nodes", "min_evaluate_nodes", "min_available_nodes"):
        if (minimum := getattr(strategy, name, 0)) > clients:
            warn(
                "flower-setting",
                f"the strategy's `{name}` is lowered from {minimum} to the number of clients, {clients}",
                hint=f"pass `--clients {minimum}` to simulate more clients",
            )
            setattr(strategy, name, clients)


def start_in_flower(clients: int, strategy: Strategy, *args: Any, **kwargs: Any) -> Result:
    """Runs Flower's own loop over the rounds, in which the servers have no part."""
    limit_minimum_nodes(strategy, clients)
    return _FLOWER_START(strategy, *args, **kwargs)


@contextlib.contextmanager
def seeded_sampling(seed: str) -> Iterator[None]:
    """Makes Flower's client sampling repeatable, and leaves the app's own random numbers unaffected."""
    state = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(state)


def _aggregation(strategy: Any) -> type | None:
    """Returns the supported class whose `aggregate_train` the strategy uses, if any."""
    if "aggregate_train" in vars(strategy):
        return None
    owners = [kind for kind in type(strategy).__mro__ if "aggregate_train" in vars(kind)]
    owners = owners[: owners.index(FedAvg) + 1] if FedAvg in owners else []
    # The optimizers call `super().aggregate_train`, so no other class may come between them and FedAvg.
    is_supported = (
        owners == [FedAvg] or len(owners) == 2 and owners[0] in (FedAvgM, FedAdagrad, FedAdam, FedYogi)
    )
    return owners[0] if is_supported else None
