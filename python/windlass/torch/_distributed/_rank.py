"""Makes a script a rank of its run, from its first process group until it exits."""

import abc
import atexit
import contextlib
import math
import os
import sys
from collections.abc import Callable
from datetime import timedelta
from typing import NoReturn

import numpy as np
from torch.optim import Optimizer

from ..._errors import refused
from ..._runtime import _agreement, _exit
from ..._runtime._connection import restarting
from ..._runtime._launcher import Launcher
from ..._state import _model_file, _random
from ..._state._replica import Replica
from ..._strategies.base import STATE_DICT_FILE
from ..._strategies.milestones import Validation
from ..._windlass import WindlassError
from .. import _compat, _graphs
from .._observer import TorchDriver
from ._link import Link

# The servers need a model before the script has one. This is enough for 1,024 shards.
_PLACEHOLDER_SIZE = 1 << 16
_TIMEOUT_SECONDS_MAX = (1 << 32) - 1


class Rank(TorchDriver, abc.ABC):
    """The driver of a script that has opened a process group."""

    is_rank = True

    def __init__(self, link: Launcher, timeout: timedelta, share: str) -> None:
        _compat.warn_if_untested()
        _graphs.check_joining()
        seconds = timeout.total_seconds()
        client = link.join(
            [("placeholder", (_PLACEHOLDER_SIZE,))],
            np.zeros(_PLACEHOLDER_SIZE, np.float32),
            share=share,
            process_group_timeout_s=min(math.ceil(seconds), _TIMEOUT_SECONDS_MAX),
        )
        self.link, self._process, self._is_leaving = Link(link, client, seconds), os.getpid(), False
        self.leave_at_exit()
        _random.diverge_unseeded(link.rank)

    def check_call(self, function: str) -> None:
        raise refused(
            f"windlass.{function}() cannot be used in a script that has opened a process group",
            hint="remove the call; such a script combines, averages and resumes with torch.distributed",
        )

    def capture_backward(self, run_backward: Callable[[], None]) -> None:
        raise _graphs.lost_replays("backward() in a script that has opened a process group")

    def check_captured_step(self, optimizer: Optimizer) -> None:
        _graphs.check_step_of_module(optimizer)

    def log(self, metrics: dict[str, float]) -> None:
        restarting(self.link.client, self.link.launcher).log(metrics)

    def log_validation(self, validation: Validation) -> None:
        restarting(self.link.client, self.link.launcher).report_validated(*validation)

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
                link.client.abort(failure)
        link.stop()

    def _finish(self) -> None:
        link, client = self.link, restarting(self.link.client, self.link.launcher)
        # As with gloo, a call that the script has not waited for still completes for the other ranks.
        link.wait_for_collectives()
        client.leave_groups()
        model = self._finish_model()
        _agreement.compare(link.launcher)
        if link.rank == 0 and model is None:
            _model_file.write(link.launcher.directory / STATE_DICT_FILE, {})
        elif model is not None:
            _model_file.save(link.launcher.directory / STATE_DICT_FILE, model)
        client.leave()

    @abc.abstractmethod
    def _finish_model(self) -> Replica | None:
        """Waits until all ranks have reached their end. On rank 0, returns any model to save."""
