"""Defines what a site needs from a trainer."""

import abc
import re
from collections.abc import Mapping
from numbers import Real
from typing import Any

from ..._errors import warn
from ..._runtime import _partition
from ..._session import session
from ..._validation_log import METRICS_MAX, NAME_BYTES_MAX
from .._islands._training import IslandTraining


class TrainerAdapter(abc.ABC):
    """One trainer object, in one process."""

    # The modules that define the trainer's class.
    modules: tuple[str, ...]
    name: str
    # How to make the trainer open a process group.
    process_group_hint: str

    def __init__(self, trainer: Any, module: str) -> None:
        self.trainer, self._module = trainer, module

    @abc.abstractmethod
    def is_evaluating(self) -> bool:
        """Whether the trainer is in a loop that does not train."""

    @abc.abstractmethod
    def attach(self, training: IslandTraining) -> None:
        """Has the trainer report the ends of its epochs, and stop when the run has ended."""

    @abc.abstractmethod
    def has_validation_data(self) -> bool:
        """Whether `validate` can be called."""

    @abc.abstractmethod
    def validate(self) -> tuple[dict[str, float], int]:
        """Returns the metrics and the number of examples. All processes call this, possibly within a step.

        The trainer's callbacks and logs do not notice, so its early stopping and checkpoints are unaffected.
        """


def may_have_own_data() -> bool:
    """Whether the script may have partitioned its validation data among workers that share no trainer."""
    return not session.driver.is_rank and any(own < total for total, own in _partition.shards)


def study_metrics(logged: Mapping[str, Any]) -> dict[str, float]:
    """Returns the numbers among a trainer's metrics, under names that all kinds of scripts share."""
    metrics = {}
    for name, value in logged.items():
        short = re.sub(r"^(eval|val|valid|validation)[_/]", "", name)
        short = "accuracy" if short == "acc" else short
        if isinstance(value, Real):
            metrics[name if short in logged or short in metrics else short] = float(value)
    sent = [name for name in metrics if len(name.encode()) <= NAME_BYTES_MAX][:METRICS_MAX]
    if omitted := [name for name in metrics if name not in sent]:
        warn(
            "omitted-metrics",
            f"the study does not get {len(omitted)} of the trainer's metrics, such as {omitted[0]}",
            hint=f"compute at most {METRICS_MAX}, with names of up to {NAME_BYTES_MAX} bytes",
        )
    return {name: metrics[name] for name in sent}
