"""Keeps per-step learning rate schedules in line with the epoch, whose steps vary under `--balance`."""

import dataclasses
import functools
import warnings
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any, cast

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ..._errors import refused, warn
from .. import _registry
from .._patches import Function, Patch


@dataclasses.dataclass(eq=False)
class EpochProgress:
    """How far one worker is in an epoch."""

    number: int
    # The batches of all workers, and the result of `len(loader)`, from which the script builds its schedule.
    length: int
    own_length: int
    # Whether the worker has resumed within this epoch, or after its last batch of the previous one.
    is_resumed: bool = False
    follows_resumed: bool = False
    # The number of the current batch among those of all workers.
    batch: int = 0
    # This worker's batches so far, and those of them that ended with an optimizer step.
    delivered: int = 0
    stepped: int = 0
    # Its batches before a restart.
    completed: int = 0

    def final_length(self) -> int | None:
        """Returns this worker's number of batches, while it has the last batch of the epoch.

        Only that worker can have an incomplete step, which scripts find by comparing with `len(loader)`.
        """
        return self.completed + self.delivered if self.batch == self.length - 1 else None


class Rhythm:
    """The usual number of batches between two calls of a method."""

    def __init__(self) -> None:
        self.batches = 1
        self._gaps = Counter[int]()
        self._latest: tuple[EpochProgress, int] | None = None
        self._was_regular = True

    def record(self, epoch: EpochProgress) -> bool:
        """Records a call, and returns whether it is the first for the current batch."""
        latest, self._latest = self._latest, (epoch, epoch.delivered)
        # A script also steps where it believes that its loader ends.
        is_regular = epoch.completed + epoch.delivered not in (epoch.own_length, epoch.final_length())
        if latest is None:
            # This is too large if the script reads ahead, so it counts only until there is a real gap.
            self.batches = max(epoch.delivered, 1)
        elif latest[0] is epoch and is_regular and self._was_regular and (gap := epoch.delivered - latest[1]):
            self._gaps[gap] += 1
            self.batches = self._gaps.most_common(1)[0][0]
        self._was_regular = is_regular
        return latest != self._latest


class Schedules:
    """The schedulers of a training. One that the script calls with each step follows the epoch instead."""

    def __init__(self, optimizers: Callable[[], list[Optimizer]]) -> None:
        self._optimizers, self._steps = optimizers, Rhythm()
        # The epochs of the latest batch, and of the latest batch that the script has trained on.
        self._loaded: EpochProgress | None = None
        self._epoch: EpochProgress | None = None
        # The `last_epoch` of each scheduler when the current epoch began.
        self._starts = weakref.WeakKeyDictionary[LRScheduler, int]()
        self._followed = weakref.WeakKeyDictionary[LRScheduler, Rhythm]()
        # The learning rates at each optimizer's last step, and the steps in a row that have had new ones.
        self._rates: dict[int, tuple[list[float], int]] = {}
        self._is_stepping = self._is_in_epoch = False

    def batches_per_step(self) -> int:
        """Returns how many batches the script accumulates, as far as that is known."""
        return self._steps.batches

    def on_batch(self, epoch: EpochProgress) -> None:
        """Called before a loader yields a batch."""
        self._loaded = epoch

    def on_training(self) -> None:
        """Called when the script trains on the latest batch."""
        if (epoch := self._loaded) is None or epoch is self._epoch:
            return
        self._epoch, self._rates, self._is_in_epoch = epoch, {}, True
        for scheduler in (s for optimizer in self._optimizers() for s in _registry.schedulers_of(optimizer)):
            self._starts[scheduler] = scheduler.last_epoch
            _observe(cast(Any, type(scheduler)))
            _owners[scheduler] = self

    def after_step(self, optimizer: Optimizer) -> None:
        """Raises `Refused` if the script sets the learning rate in every step itself."""
        self.on_training()
        if self._epoch is None:
            return
        self._epoch.stepped += self._steps.record(self._epoch)
        rates = [float(group["lr"]) for group in optimizer.param_groups if "lr" in group]
        earlier, changes = self._rates.get(id(optimizer), (rates, 0))
        self._rates[id(optimizer)] = rates, (changes + 1 if rates != earlier else 0)
        if changes and rates != earlier:
            raise refused(
                "`--balance` changes each worker's number of steps, but the script sets its learning rate "
                "by counting them",
                hint="use a scheduler of torch.optim.lr_scheduler, such as LambdaLR, and call its step() "
                "without arguments; or remove the flag",
            )

    def step(self, step: Function, scheduler: LRScheduler, *args: Any, **kwargs: Any) -> Any:
        """Stands in for a scheduler's `step`."""
        epoch = self._epoch
        if self._is_stepping or args or kwargs:
            return step(scheduler, *args, **kwargs)
        # A scheduler that steps once per epoch does so outside the loop over the batches.
        if epoch is not None and epoch.stepped <= 1:
            self._followed.setdefault(scheduler, Rhythm())
        if scheduler not in self._followed:
            return step(scheduler)
        if epoch is not None:
            self._followed[scheduler].record(epoch)
            self._advance(scheduler, epoch, epoch.batch + 1)
        return None

    def end_epoch(self, epoch: EpochProgress, is_complete: bool) -> None:
        """Takes the schedulers to the end of the epoch, unless the script has left it early."""
        if epoch is self._loaded:
            self._loaded = None
        if epoch is self._epoch:
            self._epoch, self._is_in_epoch = None, not is_complete
            for scheduler in list(self._followed) if is_complete else []:
                self._advance(scheduler, epoch, epoch.length)

    def finish(self) -> None:
        """Warns if the script seems to end its training by its own count of steps."""
        if self._is_in_epoch and self._followed:
            warn(
                "counted-steps",
                "the script has stopped within an epoch, but with `--balance` its learning rate schedule "
                "follows the batches of all workers instead of its own steps",
                hint="if the script stops after a number of steps, train for whole epochs or remove the flag",
            )

    def _advance(self, scheduler: LRScheduler, epoch: EpochProgress, batches: int) -> None:
        per_epoch = max(epoch.own_length // self._followed[scheduler].batches, 1)
        start = self._starts[scheduler]
        # A restarted worker has the scheduler as of some point in the epoch in which it was interrupted.
        if epoch.is_resumed:
            start -= start % per_epoch
        elif epoch.follows_resumed:
            start = min(start - start % per_epoch + per_epoch, epoch.number * per_epoch)
        self._is_stepping, self._rates = True, {}
        try:
            # PyTorch warns when a scheduler steps before its optimizer.
            with warnings.catch_warnings(action="ignore", category=UserWarning):
                for _ in range(scheduler.last_epoch, start + per_epoch * batches // epoch.length):
                    scheduler.step()
        finally:
            self._is_stepping = False


_owners = weakref.WeakKeyDictionary[LRScheduler, Schedules]()


@functools.cache
def _observe(kind: Any) -> None:
    """Patches the class, because an attribute of a scheduler would be part of its `state_dict`."""

    def on_step(step: Function, scheduler: LRScheduler, *args: Any, **kwargs: Any) -> Any:
        if type(scheduler) is kind and scheduler in _owners:
            return _owners[scheduler].step(step, scheduler, *args, **kwargs)
        return step(scheduler, *args, **kwargs)

    Patch(kind, "step").install(on_step)
