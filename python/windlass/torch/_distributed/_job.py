"""Makes a script a rank of its run, from its first process group until it exits."""

import atexit
import contextlib
import math
import os
import sys
from datetime import timedelta
from typing import NoReturn

import numpy as np

from ... import _exit, _model_file, _random, _session
from ..._connection import restarting
from ..._errors import refused
from ..._launcher import launcher
from ..._strategies.base import STATE_DICT_FILE
from ..._windlass import WindlassError
from .. import _hooks, _unchanged
from ._link import Link
from ._local import LocalTrainer
from ._synchronous import SynchronousTrainer

# The servers need a model before the script has one. This is enough for 1,024 shards.
_PLACEHOLDER_SIZE = 1 << 16
_TIMEOUT_SECONDS_MAX = (1 << 32) - 1


class Job:
    """This process's part in the run."""

    def __init__(self, link: Link, is_sync: bool) -> None:
        self.link, self._process, self._is_leaving = link, os.getpid(), False
        self.trainer = SynchronousTrainer(link) if is_sync else LocalTrainer(link)

    def log(self, metrics: dict[str, float]) -> None:
        """Reports custom metrics."""
        restarting(self.link.client, self.link.launcher).log(metrics)

    def leave_at_exit(self) -> None:
        """Arranges for `leave`, even if the script ends with `os._exit(0)` to skip a slow shutdown."""
        exit_now = os._exit

        def leave_and_exit(status: int) -> NoReturn:
            if status == 0:
                self.leave()
            exit_now(status)

        atexit.register(self.leave)
        os._exit = leave_and_exit

    def leave(self) -> None:
        """Waits for the other ranks, saves the model, and leaves the run."""
        link = self.link
        # Without its launcher, a worker leaves like any failed node.
        if os.getpid() != self._process or link.launcher.is_gone or self._is_leaving:
            return
        self._is_leaving = True
        failure = _exit.failure
        if failure is None:
            try:
                self._finish()
            except (WindlassError, OSError) as error:
                failure = str(error)
                print(f"error: {failure}", file=sys.stderr)
        if failure is not None:
            with contextlib.suppress(WindlassError):  # The run may have ended already.
                link.client.abort(failure.replace("\nhint: ", "; hint: "))
        link.stop()

    def _finish(self) -> None:
        link = self.link
        client = restarting(link.client, link.launcher)
        # As with gloo, a call that the script has not waited for still completes for the other ranks.
        link.wait_for_collectives()
        client.leave_groups()
        model = self.trainer.finish()
        if link.rank == 0:
            _model_file.write(link.launcher.directory / STATE_DICT_FILE, model)
        client.leave()


_job: Job | None = None


def current() -> Job | None:
    """Returns the job, if the script has opened a process group."""
    return _job


def open_job(rank: int, size: int, timeout: timedelta) -> Job:
    """Joins the run, unless the script has done so before. `rank` and `size` are the script's, or -1."""
    global _job
    if (link := launcher()) is None:
        raise refused(
            'the backend "windlass" requires the launcher', hint="start the script with `windlass train`"
        )
    if rank not in (-1, link.rank) or size not in (-1, link.size):
        raise refused(
            f"init_process_group() got rank={rank} and world_size={size}, but this is worker {link.rank} of "
            f"{link.size}",
            hint="read them from RANK and WORLD_SIZE as under torchrun, or omit them",
        )
    if _job is not None:
        return _job
    if _session.latest() is not None:
        raise refused(
            "the script opens a process group after Windlass has begun to train its model",
            hint="call init_process_group() first, and remove any call to windlass.torch.join()",
        )
    is_sync, seconds = link.mode == "sync" and not link.takes_local_steps, timeout.total_seconds()
    client = link.join(
        [("placeholder", (_PLACEHOLDER_SIZE,))],
        np.zeros(_PLACEHOLDER_SIZE, np.float32),
        share="average" if is_sync else "updates",
        process_group_timeout_s=min(math.ceil(seconds), _TIMEOUT_SECONDS_MAX),
    )
    _job = Job(Link(link, client, seconds), is_sync)
    _job.leave_at_exit()
    _unchanged.is_disabled, _hooks.rank_observer, _session.log_as_rank = True, _job.trainer, _job.log
    _random.diverge_unseeded(link.rank)
    return _job
