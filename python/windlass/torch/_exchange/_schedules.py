"""Keeps per-step learning rate schedules in line with the epoch, whose steps vary under `--balance`."""

import dataclasses
import warnings
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ..._errors import refused
from ..._strategies.claims import Claims
from .. import _registry
from .._patches import Function
from ._scheduler_steps import follow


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
    # The value of `delivered` when the script last called `len(loader)`.
    length_read_at: int = 0
    has_ended: bool = False

    def length_for_script(self) -> int | None:
        """Returns the result of `len(loader)`, if that is not `own_length`."""
        self.length_read_at = self.delivered
        # A fast worker passes its equal part in the middle of the epoch, which must not look like the end.
        is_passing = not self.has_ended and self.completed + self.delivered == self.own_length
        return self.final_length() or (self.own_length + 1 if is_passing else None)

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
        # Whether the latest call came early, because the script believes that its loader ends there.
        self.is_incomplete = False

    def record(self, epoch: EpochProgress) -> bool:
        """Records a call, and returns whether it is the first for the current batch."""
        latest, self._latest = self._latest, (epoch, epoch.delivered)
        # A script also steps where it believes that its loader ends.
        is_regular = epoch.completed + epoch.delivered not in (epoch.own_length, epoch.final_length())
        self.is_incomplete = False
        if latest is None:
            # This is too large if the script reads ahead, so it counts only until there is a real gap.
            self.batches = max(epoch.delivered, 1)
        elif latest[0] is epoch and (gap := epoch.delivered - latest[1]):
            self.is_incomplete = not is_regular and gap < self.batches
            if is_regular and self._was_regular:
                self._gaps[gap] += 1
                self.batches = self._gaps.most_common(1)[0][0]
        self._was_regular = is_regular
        return latest != self._latest


class Schedules:
    """The schedulers of a training. One that the script calls with each step follows the epoch instead."""

    def __init__(self, optimizers: Callable[[], list[Optimizer]], claims: Claims | None = None) -> None:
        self._optimizers, self._steps, self.claims = optimizers, Rhythm(), claims
        self._has_stepped = self._has_incomplete_steps = False
        # The epochs of the latest batch, and of the latest batch that the script has trained on.
        self._loaded: EpochProgress | None = None
        self._epoch: EpochProgress | None = None
        # The complete epoch since which the script has not trained.
        self._ended: EpochProgress | None = None
        # The `last_epoch` of each scheduler when the current epoch began.
        self._starts = weakref.WeakKeyDictionary[LRScheduler, int]()
        self._followed = weakref.WeakKeyDictionary[LRScheduler, Rhythm]()
        # How many more steps each of these has taken than the script has asked for.
        self._leads = weakref.WeakKeyDictionary[LRScheduler, int]()
        # The learning rates at each optimizer's last step, and the steps in a row that have had new ones.
        self._rates: dict[int, tuple[list[float], int]] = {}
        self._is_stepping = self._is_in_epoch = False

    def batches_per_step(self) -> int:
        """Returns how many batches the script accumulates, as far as that is known."""
        if self._has_stepped or self.claims is None:
            return self._steps.batches
        # A very slow worker would otherwise end its first epoch before it has enough for one step.
        return self.claims.largest("batches per step", 1)

    def on_batch(self, epoch: EpochProgress) -> None:
        """Called before a loader yields a batch."""
        self._loaded = epoch

    def on_training(self) -> None:
        """Called when the script trains on the latest batch."""
        if (epoch := self._loaded) is None or epoch is self._epoch:
            return
        # A slow worker may learn only now that the previous epoch had one more step.
        self._catch_up()
        self._epoch, self._ended, self._rates, self._is_in_epoch = epoch, None, {}, True
        for scheduler in (s for optimizer in self._optimizers() for s in _registry.schedulers_of(optimizer)):
            self._starts[scheduler] = scheduler.last_epoch
            follow(scheduler, self)

    def after_step(self, optimizer: Optimizer) -> None:
        """Raises `Refused` if the script relies on a fixed number of steps."""
        self.on_training()
        if self._epoch is None:
            return
        self._epoch.stepped += self._steps.record(self._epoch)
        if not self._has_stepped and self.claims is not None:
            self._has_stepped = True
            self.claims.largest("batches per step", self._steps.batches)
        if self._steps.is_incomplete:
            self._on_incomplete_step(self._epoch)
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

    def _on_incomplete_step(self, epoch: EpochProgress) -> None:
        if epoch.length_read_at != epoch.delivered and epoch.length % self._steps.batches:
            raise refused(
                "`--balance` changes each worker's number of batches, but the script finds its last step "
                "from a length that it has stored, so the last batches of an epoch would get no step",
                hint="call len(loader) in the loop, as in `index + 1 == len(loader)`, or remove the flag",
            )
        self._has_incomplete_steps = self.claims is not None and self.claims.has_incomplete_steps(True)

    def step(self, step: Function, scheduler: LRScheduler, *args: Any, **kwargs: Any) -> Any:
        """Stands in for a scheduler's `step`."""
        epoch = self._epoch
        if self._is_stepping or args or kwargs:
            return step(scheduler, *args, **kwargs)
        # A scheduler that steps once per epoch does so outside the loop over the batches.
        if epoch is not None and epoch.stepped <= 1:
            self._followed.setdefault(scheduler, Rhythm())
            self._leads.setdefault(scheduler, 0)
        if scheduler not in self._followed:
            return step(scheduler)
        if epoch is not None:
            self._followed[scheduler].record(epoch)
            self._leads[scheduler] -= 1
            self._advance(scheduler, epoch, epoch.batch + 1)
        return None

    def end_epoch(self, epoch: EpochProgress, is_complete: bool) -> None:
        """Takes the schedulers to the end of the epoch, unless the script has left it early."""
        epoch.has_ended = True
        if epoch is self._loaded:
            self._loaded = None
        if epoch is self._epoch:
            self._epoch, self._is_in_epoch = None, not is_complete
            if is_complete:
                self._ended = epoch
                self._catch_up()

    def _catch_up(self) -> None:
        if self.claims is not None and (self._steps.batches > 1 or not self._starts):
            self._has_incomplete_steps = self.claims.has_incomplete_steps()
        if self._ended is not None:
            for scheduler in list(self._followed):
                self._advance(scheduler, self._ended, self._ended.length)

    def finish(self) -> None:
        """Raises `Refused` if the script has stopped where its schedule and its own count disagree."""
        if self._is_in_epoch and any(abs(lead) > 1 for lead in self._leads.values()):
            raise refused(
                "the script has stopped within an epoch, but with `--balance` its learning rate schedule "
                "ends correctly only after whole epochs",
                hint="train for whole epochs, or remove the flag",
            )

    def _advance(self, scheduler: LRScheduler, epoch: EpochProgress, batches: int) -> None:
        complete, rest = divmod(epoch.own_length, self._followed[scheduler].batches)
        per_epoch = max(complete + (rest > 0 and self._has_incomplete_steps), 1)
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
                    self._leads[scheduler] += 1
        finally:
            self._is_stepping = False
