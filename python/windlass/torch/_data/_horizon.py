"""Stops an unedited script whose learning rate schedule counts the batches of all workers, uncorrected.

A scheduler's *horizon* is the step at which its schedule ends. It is wrong only if the script's epochs would
reach it in a single process, and end well before it on this worker.
"""

import math
import weakref

from torch.optim.lr_scheduler import LRScheduler

from ..._errors import diagnostic, refused, warn
from .. import _pace, _registry
from .._exchange._scheduler_steps import counts_one_process
from .._exchange._training import Training

_HINT = (
    "compute the schedule's steps from len(loader) of a loader that shuffles, or divide them by "
    'int(os.environ.get("WORLD_SIZE", 1))'
)
# The complete epochs of each scheduler so far.
_epochs = weakref.WeakKeyDictionary[LRScheduler, int]()


def check_epoch(training: Training, whole: int, own: int, is_by_epochs: bool) -> None:
    """Called after an epoch of `own` batches, where a single process would have had `whole`.

    `is_by_epochs` is whether the script's loops would end after as many epochs in one process.
    """
    if whole <= own:
        return
    schedulers = [s for o in training.replica.state.optimizers() for s in _registry.schedulers_of(o)]
    _epochs.update({scheduler: _epochs.get(scheduler, 0) + 1 for scheduler in schedulers})
    progress = [(scheduler, _epochs[scheduler], scheduler.last_epoch) for scheduler in schedulers]

    @diagnostic()
    def check(left: int) -> None:
        for scheduler, epochs, steps in progress:
            # The script may have trained on since, or may step this scheduler once per epoch.
            if scheduler.last_epoch <= steps + 1 and steps > epochs and scheduler not in _pace.paces:
                _check(scheduler, epochs + left, steps / epochs, whole, own)
                if is_by_epochs and not left and steps > 2 * epochs and counts_one_process(scheduler):
                    _warn_about_slow_schedule(scheduler, round(steps * whole / own))

    loop = training.strategy.progress.loop
    if loop is not None and loop.count is not None and not loop.counts_steps:
        check(loop.count - loop.iteration - 1)
    elif training.schedules is None:
        training.strategy.check_schedules = lambda: check(0)


def _warn_about_slow_schedule(scheduler: LRScheduler, single: int) -> None:
    warn(
        "slow-schedule",
        f"the script's {type(scheduler).__name__} has taken {scheduler.last_epoch:,} steps, where one "
        f"process would take {single:,} in as many epochs",
        hint=_HINT,
    )


def _check(scheduler: LRScheduler, epochs: int, steps_per_epoch: float, whole: int, own: int) -> None:
    batches_per_step = max(round(own / steps_per_epoch), 1)
    steps, single = round(epochs * steps_per_epoch), whole / batches_per_step
    candidates = {epochs * math.floor(single), math.floor(epochs * single), epochs * math.ceil(single)}
    # `len(dataset) // batch_size` omits the last batch.
    candidates.add(epochs * ((whole - 1) // batches_per_step))
    for horizon in sorted(candidates):
        if horizon > steps + epochs and _pace.ends_at(scheduler, horizon):
            raise refused(
                f"the script's {type(scheduler).__name__} ends after {horizon:,} steps, as one process would "
                f"take, but each worker takes {steps:,}, so the learning rate would miss its final value",
                hint=_HINT,
            )
