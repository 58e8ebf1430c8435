"""Stops Flower's client sampling from waiting for more clients than the run has."""

from typing import Any

from flwr.server import SimpleClientManager
from flwr.serverapp.strategy import fedavg, strategy_utils

from .._errors import refused


def reject_endless_waits(clients: int) -> None:
    """Wraps both of Flower's samplers, because an app's own loop never shows its strategy to Windlass."""
    flower_sample = SimpleClientManager.sample

    def check(minimum: int) -> None:
        if minimum > clients:
            raise refused(
                f"the strategy waits for {minimum} clients, but the run has {clients}",
                hint=f"pass `--clients {minimum}`, or lower the strategy's minimum",
            )

    def sample(self: Any, num_clients: int, min_num_clients: int | None = None, criterion: Any = None) -> Any:
        check(num_clients if min_num_clients is None else min_num_clients)
        return flower_sample(self, num_clients, min_num_clients, criterion)

    def sample_nodes(grid: Any, min_available_nodes: int, sample_size: int) -> Any:
        check(max(min_available_nodes, sample_size))
        return strategy_utils.sample_nodes(grid, min_available_nodes, sample_size)

    SimpleClientManager.sample = sample  # type: ignore[method-assign]
    vars(fedavg)["sample_nodes"] = sample_nodes
