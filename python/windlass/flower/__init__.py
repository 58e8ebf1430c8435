"""Runs an unmodified Flower app: `windlass flower APP [flags]`.

Rank 0 runs the ServerApp and its strategy (`_server`). All workers run ClientApps and push their updates
(`_worker`), and the parameter servers aggregate them. The strategy's messages, the clients' metrics and their
state are exchanged through files in the run directory (`_journal`), where they also survive a restart.

A ServerApp with its own loop or a `server_fn` does the aggregation, and the workers only handle its messages
(`_own_loop`).
"""

from ._main import main

__all__ = ["main"]
