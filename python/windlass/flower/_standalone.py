"""Runs an app in a single process, where its strategy aggregates by itself."""

from typing import Any

import numpy as np
from flwr.serverapp.strategy import Result, Strategy

from .._clients import Diverged
from ._app import App
from ._grid import LocalGrid
from ._strategy import limit_minimum_nodes


def run(app: App) -> None:
    """Runs the ServerApp and all clients."""
    grid, flower_start = LocalGrid(app), Strategy.start

    def start(strategy: Strategy, *args: Any, **kwargs: Any) -> Result:
        limit_minimum_nodes(strategy, app.clients)
        result = flower_start(strategy, *args, **kwargs)
        if failure := grid.outcomes.failure():
            raise failure
        for name, array in result.arrays.items():
            if array.dtype.startswith(("float", "complex")) and not np.isfinite(array.numpy()).all():
                raise Diverged(f"the array `{name}` of the final model")
        return result

    app.run_server(grid, start)
