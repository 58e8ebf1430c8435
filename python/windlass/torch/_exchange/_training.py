"""Connects the events of a PyTorch training loop to a strategy."""

from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ..._batches import Batch
from ..._errors import refused, warn
from ..._state._conventions import conventions
from ..._state._replica import Loss
from ..._strategies import Strategy
from .. import _registry
from .._model._replica import TorchReplica
from .._privacy import Privacy
from .._steps import Closure, StepTracker
from ._between_epochs import BetweenEpochs
from ._events import TrainingEvents
from ._inputs import InputCheck
from ._manual import ManualUpdateCheck
from ._prefetch import Prefetch
from ._scheduler_steps import SchedulerSteps
from ._schedules import Schedules


class Training(TrainingEvents):
    """A training in which the script's optimizers step by themselves, as they do with "updates"."""

    def __init__(self, strategy: Strategy, replica: TorchReplica) -> None:
        self.strategy, self.replica = strategy, replica
        self.averages = strategy.averages
        # The current batch of each loader that the script is iterating over.
        self.batches: dict[object, Batch] = {}
        # For each loop that gets all data because it has not trained yet, what partitions it again.
        self.unpartitioned_loops: list[Callable[[], None]] = []
        self.input_check = InputCheck(strategy, replica.modules)
        self.manual_update_check = ManualUpdateCheck(replica, strategy.averages)
        self.steps = StepTracker(strategy.averages or conventions.counts_rounds_by_steps_alone)
        # The optimizers whose steps the strategy has yet to learn about.
        self._unreported: list[Optimizer] = []
        self._has_stepped = False
        strategy.complete_step = self._complete_step
        self.privacy: Privacy | None = None
        self.schedules = (
            None if strategy.claims is None else Schedules(replica.state.optimizers, strategy.claims)
        )
        replica.state.has_fixed_steps = self.schedules is None
        if self.schedules is not None:
            strategy.check_schedules = self.schedules.finish
        self.scheduler_steps = SchedulerSteps(strategy, replica.state.optimizers)
        # This exists if `adapt` has been called.
        self.between_epochs: BetweenEpochs | None = None
        self._has_stepped_on_batch = False
        # The loaders whose latest batch has no gradient yet, and whether the script has loaded past one.
        self._unused: set[object] = set()
        self._has_read_ahead = False
        # The epochs whose batches are loaded before the script trains on them.
        self.prefetches: list[Prefetch] = []

    @property
    def step_count(self) -> int:
        return self.strategy.progress.steps

    @property
    def is_finished(self) -> bool:
        return self.strategy.is_finished

    def adapt(self) -> None:
        """Hides from a script for one process that its workers have their own batches, as far as possible."""
        self.between_epochs, self.scheduler_steps.adapts = BetweenEpochs(self.strategy), True

    def before_training(self) -> None:
        """Called before a backward pass or a step."""
        if self.unpartitioned_loops and not self.batches:
            self.unpartitioned_loops[-1]()
        if self.between_epochs is not None:
            self.between_epochs.before_training()

    def is_unused(self, loader: object) -> bool:
        """Whether the script has computed no gradient since this loader's latest batch."""
        return loader in self._unused

    def on_batch(self, loader: object, batch: Batch) -> None:
        """Called before a loader yields a batch."""
        self.scheduler_steps.on_batch()
        self._has_stepped_on_batch = False
        # PyTorch calls no hook after a step that has raised an exception.
        self.batches[loader], self.nested_steps = batch, 0
        self.steps.on_batch(batch.examples)
        self._has_read_ahead |= loader in self._unused and not self.prefetches
        self._unused.add(loader)

    def on_epoch_end(self, loader: object) -> None:
        """Called when the script has left a loader, or has reached its end."""
        self.batches.pop(loader, None)
        self._unused.discard(loader)
        self.scheduler_steps.on_epoch_end()

    def sit_out(self) -> bool:
        """Takes part in any exchange of a batch that the script has skipped. No worker steps on that.

        Returns whether another worker was waiting for that.
        """
        return False

    def end_prefetches(self) -> None:
        """Called before the script's next epoch, or the end of its training."""
        for prefetch in self.prefetches:
            prefetch.pass_rest()
        self.prefetches = [prefetch for prefetch in self.prefetches if not prefetch.is_done]

    def on_load(self, names: list[str]) -> None:
        self.manual_update_check.on_load()
        self.strategy.weights_loaded(names)

    def backward(self, run_backward: Callable[[], None], roots: Any, loss: Loss | None) -> None:
        self.strategy.prepare()
        self.steps.before_backward()
        self._unused.clear()
        if self.schedules is not None:
            self.schedules.on_training()
        if self._has_read_ahead and not self.batches and self.strategy.launcher.has_epoch_rounds:
            warn(
                "prefetching",
                "the script prefetches batches, so each round ends before it has trained on the last of them",
                hint="train on each batch before you load the next, or set the steps of a round with "
                "`--sync-every`",
            )
        run_backward()
        self.steps.on_backward(loss)
        self.strategy.is_in_step = True
        if self.batches:
            self.strategy.progress.mark_trained()

    def trains(self, optimizer: Optimizer) -> bool:
        own, parameters = set(map(id, self.replica.parameters().values())), _registry.parameters_of(optimizer)
        are_own = own.issuperset(map(id, parameters))
        others = [] if are_own else [p for p in parameters if id(p) not in own and p.requires_grad]
        # An optimizer of plain tensors, such as adversarial inputs, is the worker's own business.
        if others and (
            any(id(p) in own for p in parameters) or any(isinstance(p, nn.Parameter) for p in others)
        ):
            raise refused(
                f"{type(optimizer).__name__} updates a parameter of shape {list(others[0].shape)} that "
                "was not passed to join()",
                hint="pass all models and optimizers, as in join([generator, critic], [optimizer1, "
                "optimizer2])",
            )
        if is_own := any(id(parameter) in own for parameter in parameters):
            self.before_training()
        return is_own

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        if not self.steps.stepped or optimizer in self.steps.stepped:
            self._complete_step()
        self.strategy.before_step()
        return closure

    def after_step(self, optimizer: Optimizer) -> None:
        self.strategy.momenta[id(optimizer)] = _registry.momentum_of(optimizer)
        # Until the script has shown which of its optimizers steps last, any may be followed by another.
        may_be_followed = not self._has_stepped and len(self.replica.state.optimizers()) > 1
        is_complete = self.steps.on_optimizer_step(optimizer, may_be_followed)
        if is_complete or not self.steps.is_counted:
            self._unreported.append(optimizer)
        if is_complete or self.privacy is not None:
            self._complete_step()
        self._count_step(optimizer)

    def _complete_step(self) -> None:
        """Reports one step for the optimizers that have shared a backward pass."""
        optimizers, self._unreported = self._unreported, []
        if not optimizers:
            return
        if self.steps.stepped:
            self.steps.complete()
        self._has_stepped = True
        examples, loss = self.steps.take_examples(), self.steps.loss
        if self.privacy is not None:
            examples, loss = self.privacy.after_step(optimizers), None
        self.strategy.after_step(examples, loss)

    def _count_step(self, optimizer: Optimizer) -> None:
        self.manual_update_check.on_step()
        self._unused.clear()
        self.input_check.on_step()
        self.replica.state.count_step(optimizer)
        self.scheduler_steps.stepped_batches += not self._has_stepped_on_batch
        self._has_stepped_on_batch = True
        if self.schedules is not None:
            self.schedules.after_step(optimizer)

    def finish(self) -> None:
        self.input_check.stop()
        if not self.strategy.is_finished:
            self._complete_step()
            self.end_prefetches()
            self.manual_update_check.run()
            self.strategy.finish()
            if self.privacy is not None:
                self.privacy.restore_accountants()
            if not (self.strategy.progress.steps or self.strategy.averages or self.strategy.is_over):
                warn(
                    "no-steps",
                    "a worker's training ended without a step, so it has contributed nothing to the model",
                    hint="update the parameters with optimizer.step(), and give every worker some data",
                )
