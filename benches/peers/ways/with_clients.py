"""`train_clients`, as a simulation or as a site of a study. A site's argument is its number."""

import sys
from typing import Any

import client
from workload import CLIENTS, STEPS

import windlass


def fit(parameters: client.Arrays, config: dict[str, Any]) -> tuple[client.Arrays, int, dict[str, Any]]:
    """Trains one client."""
    return (
        client.train(parameters, int(sys.argv[1]) if sys.argv[1:] else config["client"]),
        client.EXAMPLES,
        {},
    )


windlass.train_clients(fit, client.parameters(), clients=CLIENTS, rounds=STEPS)
