"""Runs an app in a single process, where its strategy aggregates by itself."""

from typing import Any

from flwr.serverapp.strategy import Result

from ._app import App
from ._grid import LocalGrid
from ._model import check_finite_arrays
from ._strategy import start_in_flower


def run(app: App) -> None:
    """Runs the ServerApp and all clients."""
    grid = LocalGrid(app)

    def start(*args: Any, **kwargs: Any) -> Result:
        result = start_in_flower(app.clients, *args, **kwargs)
        grid.outcomes.check()
        check_finite_arrays(result.arrays, "the final model")
        return result

    app.run_server(grid, start)
    grid.outcomes.check()
