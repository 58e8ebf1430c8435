"""Ends a DataLoader's process when the script that it serves has been killed.

PyTorch only watches the parent process. With "forkserver", the default from Python 3.14 on, that is a server,
which in turn waits for the loader's processes.
"""

import multiprocessing
import os
import threading
from collections.abc import Callable


def exit_with_script(initialize: Callable[[int], None] | None, worker_id: int) -> None:
    """Takes the place of the `worker_init_fn` that is passed as `initialize`."""
    threading.Thread(target=_watch, name="windlass-watch", daemon=True).start()
    if initialize is not None:
        initialize(worker_id)


def _watch() -> None:
    if (script := multiprocessing.parent_process()) is not None:
        script.join()
        os._exit(1)
