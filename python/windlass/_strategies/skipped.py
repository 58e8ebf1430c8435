"""Stands in for a training that was complete before a restart, or that follows the run's target."""

import numpy as np
from numpy.typing import NDArray

from .._errors import warn
from .._state import _random, _tree
from .._state._progress import Position, Target
from .base import Strategy
from .peers import Peers


class Skipped(Strategy):
    """A strategy that communicates nothing, and gives the replica the recorded result."""

    def start(self) -> None:
        history, training = self.connection.history, self.progress.training
        if self.is_over:
            warn(
                "skipped-training",
                "the run has reached its target, so the script's later trainings are skipped",
                hint="remove `--target` to run all of them",
            )
            self._stop()
            return
        if training >= len(history):
            self.connection.start_over("this worker has no record of the script's earlier trainings")
        self._record = history[training]
        self._load_result()
        position, saved = Position(*self._record["position"]), _tree.loads(self._record["progress"])
        self.progress.head_for(Target(position, saved, lambda: None, self.connection.start_over))

    def _load_result(self) -> None:
        if not self._record["tensors"]:
            problem = f"the result of training {self.progress.training + 1} was too large to keep"
            if self.launcher.must_resume_exactly:
                self.connection.start_over(problem, hint="train such large models in separate runs")
            warn(
                "skipped-training",
                f"{problem}, so the restarted script sees untrained weights until it reaches the training "
                "that was interrupted",
                hint="use the results that it saved before the restart",
            )
            return
        tensors, own = _tree.loads(self._record["tensors"]), self.replica.outline()
        if any(name not in own or own[name].shape != array.shape for name, array in tensors.items()):
            self.connection.start_over("the script trains other models than before the restart")
        self.replica.write(tensors)

    def _after_step(self, examples: int, loss: float | None) -> None:
        self.connection.start_over("the script trained before it reached the saved position")

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        if self.connection.share != "average":
            return value
        return Peers(self.connection).mean(value, weight)

    def _finish(self) -> None:
        if not self.is_over:
            self._load_result()
            _random.restore(self._record["random"])
