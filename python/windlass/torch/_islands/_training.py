"""Passes the events of an island's processes to its leader's training."""

import contextlib
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Any

import numpy as np
import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ..._batches import Epoch
from ..._errors import note, warn
from ..._runtime._island import Island
from ..._state import _random, _tree
from ..._state._devices import is_dtensor
from ..._state._replica import Loss
from ..._strategies import Average
from .. import _registry
from .._exchange._events import TrainingEvents
from .._exchange._flat import GradientLayout, GradientStates
from .._exchange._training import Training
from .._model._measures import checksum
from .._steps import Closure
from .._transfer import download
from ._average import IslandAverage
from ._replica import IslandReplica
from ._sampling import record_whole_loaders
from ._sharded_average import ShardedAverage, sharded_states


class IslandTraining(TrainingEvents):
    """One process's part in the training of an island.

    DDP or FSDP2 averages gradients within the island. In sync, the leaders then average theirs. Both means
    are unweighted. If the batches of a step differ in size, each process scales its gradient.
    """

    replica: IslandReplica
    # Only the leader has this.
    leading: Training
    step_count = 0
    is_finished = False

    def __init__(self, island: Island, replica: IslandReplica) -> None:
        self.island, self.replica = island, replica
        self._is_prepared = False
        # Whether the run had ended by the latest step, or by the latest call of `end_epoch`.
        self.is_over = False
        self._wrappers: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        # This process's current batch relative to the mean size of the step's batches.
        self._scale = 1.0
        # For each epoch, the batches that have been loaded but have no gradient yet.
        self._unused: Counter[object] = Counter()
        self._reads_ahead = False
        # The epochs of the leader that end once their prefetched batches have been trained on.
        self._ending: list[Iterator[Any]] = []
        self._has_ended_in_step = False
        self._are_gradients_averaged = False
        # The parameters whose gradients have been compared between the processes.
        self._compared: set[str] = set()
        self._average = (ShardedAverage if replica.is_sharded else IslandAverage)(island, replica)
        self._overlaps = False
        self._layout: GradientLayout | None = None
        # The results of `_reduced` by the wrappers that reduce, and that of `_trained` under None.
        self._selections: dict[object, dict[str, torch.Tensor]] = {}
        island.expose(self)

    def on_batch(self, epoch: object, scale: float) -> None:
        """Called before a loader yields a batch."""
        self._reads_ahead |= self._unused[epoch] > 0 and self.step_count == 0
        self._unused[epoch] = self._unused[epoch] + 1 if self._reads_ahead else 1
        self._scale, self.nested_steps = 1 if self._reads_ahead else scale, 0
        if self._reads_ahead and scale != 1 and self.island.is_leader:
            warn(
                "prefetching",
                "the script prefetches batches, so the last batches of an epoch count alike although they "
                "differ in size, and a process without one repeats a batch",
                hint="pass drop_last=True to the DataLoader",
            )

    def on_epoch_end(self) -> None:
        """Called when the script has left a loader, or has reached its end."""
        self._scale = 1

    def postpone_end(self, key: object, epoch: Epoch, batches: Iterator[Any]) -> bool:
        """Keeps the leader's exhausted epoch open if its round must wait for prefetched batches."""
        if not self._unused[key]:
            return False
        # If an epoch has a single batch, `on_batch` cannot notice that the script prefetches.
        self._reads_ahead |= self.step_count == 0 and not self.averages
        if is_postponed := self._reads_ahead and (self.leading.strategy.is_over or epoch.is_exhausted()):
            self._ending.append(batches)
        return is_postponed

    def end_postponed(self, is_in_step: bool = False) -> None:
        """Ends those epochs."""
        if self._has_ended_in_step and not is_in_step:
            self.leading.strategy.refresh_saved_state()
        self._has_ended_in_step = is_in_step and bool(self._ending) and not self.leading.strategy.is_over
        while self._ending:
            next(self._ending.pop(), None)

    def end_epoch(self, only_batches: bool = False) -> None:
        """Ends an epoch whose loader the script may not read to its end. All processes call this."""

        def lead() -> bool:
            self.end_postponed()
            if not (strategy := self.leading.strategy).is_over:
                (strategy.end_batches if only_batches else strategy.end_epoch)()
            return strategy.is_over

        if not self.is_finished:
            self.is_over = self.island.run_on_leader("ending an epoch", lead)

    def on_load(self, names: list[str]) -> None:
        if self.island.is_leader:
            self.leading.on_load(names)

    def trains(self, optimizer: Optimizer) -> bool:
        if self.island.is_leader:
            return self.leading.trains(optimizer)
        own = set(map(id, self.replica.parameters().values()))
        return not own.isdisjoint(map(id, _registry.parameters_of(optimizer)))

    def backward(self, run_backward: Callable[[], None], roots: Any, loss: Loss | None) -> None:
        if not self._is_prepared:
            self._is_prepared = True
            self._wrappers.update(w for w in _registry.scan(DistributedDataParallel) if hasattr(w, "reducer"))
            if self.island.is_leader:
                record_whole_loaders()
            self.island.run_on_leader("calling backward()", lambda: self.leading.strategy.prepare())
        reduced = self._reduced() if self.averages and not self.is_accumulating else {}
        before, leader = self._gradient_states(reduced), None
        if self.island.is_leader:
            leader = self.leading, self.leading.steps.loss_before_step(loss)
        averaging = self._average.backward(reduced, self._wrappers, leader, self._overlaps)
        with _scaled(roots, self._scale), averaging if reduced else contextlib.nullcontext():
            if self.island.is_leader:
                self.leading.backward(run_backward, roots, loss)
            else:
                run_backward()
        self._unused -= Counter(self._unused.keys())
        if has_changed := any(before.changes(self._gradient_states(reduced))):
            self.island.run_on_leader(
                "averaging gradients", lambda: self._exchange(reduced, leader and leader[1])
            )
        self._are_gradients_averaged = has_changed and reduced is self._trained()

    def _gradient_states(self, named: dict[str, torch.Tensor]) -> GradientStates:
        return (sharded_states if self.replica.is_sharded else GradientStates.of)(named.values())

    def _trained(self) -> dict[str, torch.Tensor]:
        """Returns the trained parameters, in the same object for as long as they stay the same."""
        parameters = self.replica.parameters()
        if self._layout is None or not self._layout.fits(parameters):
            self._layout = GradientLayout(parameters)
            self._selections = {None: {name: p for name, p in parameters.items() if p.requires_grad}}
        return self._selections[None]

    def _reduced(self) -> dict[str, torch.Tensor]:
        """Like `_trained`, for those whose gradients a backward pass now averages within the island."""
        # Both attributes are False within `no_sync`.
        wrappers = [
            w for w in self._wrappers if w.require_backward_grad_sync and w.require_forward_param_sync
        ]
        trained, key = self._trained(), frozenset(map(weakref.ref, wrappers))
        if key not in self._selections:
            wrapped = {id(parameter) for wrapper in wrappers for parameter in wrapper.parameters()}
            reduced = {name: p for name, p in trained.items() if is_dtensor(p) or id(p) in wrapped}
            self._selections[key] = trained if len(reduced) == len(trained) else reduced
        return self._selections[key]

    def _exchange(self, named: dict[str, torch.Tensor], loss: Loss | None) -> None:
        strategy = self.leading.strategy
        assert isinstance(strategy, Average)
        self._compare_gradients(named)
        self._average.finish(self.leading, named, loss)
        strategy.average_statistics(self._scale)

    def _compare_gradients(self, names: Collection[str]) -> None:
        if self._compared.issuperset(names):
            return
        new = [name for name in names if name not in self._compared]
        self._compared.update(new)
        own, *others = self.island.call(self._gradient_checksums, new)
        if differing := [name for name in own if any(other.get(name) != own[name] for other in others)]:
            warn(
                "unreduced-gradient",
                f"the gradient of {differing[0]} differs between the processes of a worker, and only that of "
                "process 0 counts",
                hint="wrap the model in DistributedDataParallel and call the wrapper, or use fully_shard()",
            )

    def _gradient_checksums(self, names: list[str]) -> dict[str, str]:
        parameters = self.replica.parameters()
        found = {n: g for n in names if (g := parameters[n].grad) is not None and not is_dtensor(g)}
        sums = download([checksum(gradient.detach().to_dense()) for gradient in found.values()])
        return {name: _tree.digest([own.numpy()]) for name, own in zip(found, sums, strict=True)}

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        def lead() -> None:
            self.leading.before_step(optimizer, None)
            if closure is None:
                self._complete_gradients()

        self.island.run_on_leader("calling optimizer.step()", lead)
        return None if closure is None else lambda: self._run_closure(closure, optimizer)

    def _complete_gradients(self) -> None:
        names = self._trained()
        self._compare_gradients(names)
        if self.averages and not self._are_gradients_averaged:
            if self._reduced() is not names:
                note(
                    "gradients that neither DDP nor FSDP2 reduces are averaged over the workers only in "
                    "optimizer.step(), so any clipping before that applies to each worker's own gradient"
                )
            self._exchange(names, self.leading.steps.loss_before_step())

    def _run_closure(self, closure: Closure, optimizer: Optimizer) -> Any:
        loss = closure()
        self.island.run_on_leader("ending a closure", self._complete_gradients)
        if not isinstance(optimizer, torch.optim.LBFGS):
            return loss

        def mean(losses: list[float]) -> float:
            own = np.asarray(np.mean(losses))
            return float(self.leading.strategy.mean(own, 1, "closure") if self.averages else own)

        # A line search must take the same decisions everywhere.
        own = torch.as_tensor(loss).detach()
        return torch.full_like(own, self.island.combine("comparing losses", float(own) * self._scale, mean))

    def after_step(self, optimizer: Optimizer) -> None:
        def lead() -> tuple[bool, bool]:
            with self._without_prefetched():
                self.leading.after_step(optimizer)
            if not self._unused:
                self.end_postponed(is_in_step=True)
            return self.leading.strategy.is_over, self._average.allows_overlap(self.leading)

        self.step_count, self._are_gradients_averaged = self.step_count + 1, False
        if not self.island.is_leader:
            self.replica.state.count_step(optimizer)
        self.is_over, self._overlaps = self.island.run_on_leader("completing a step", lead)

    @contextlib.contextmanager
    def _without_prefetched(self) -> Iterator[None]:
        """Leaves the examples of a prefetched batch to the next step, which may be part of another update."""
        steps, is_ahead = self.leading.steps, self._reads_ahead and self._unused and not self.averages
        latest = sum(batch.examples for batch in self.leading.batches.values()) if is_ahead else 0
        if prefetched := min(latest, steps.peek_examples()):
            steps.on_batch(-prefetched)
        yield
        if prefetched:
            steps.on_batch(prefetched)

    def finish(self, has_script_ended: bool = False) -> None:
        def lead() -> tuple[bool, tuple[int, ...]]:
            self.end_postponed()
            (self.leading.strategy.finish_after_script if has_script_ended else self.leading.finish)()
            return _random.has_secrets(), _random.draw_seeds()

        has_secrets, seeds = self.island.run_on_leader("finishing its training", lead)
        self.is_finished = True
        self.replica.copy_from_leader()
        if not has_secrets:
            _random.end_secrecy()
        _random.reseed(*seeds)


@contextlib.contextmanager
def _scaled(roots: Any, factor: float) -> Iterator[None]:
    """Multiplies the gradients of the losses among the roots of a backward pass."""
    with contextlib.ExitStack() as hooks:
        for root in () if factor == 1 else roots if isinstance(roots, list | tuple) else [roots]:
            if getattr(root, "requires_grad", False) and root.numel() == 1:
                hooks.enter_context(root.register_hook(lambda gradient: gradient * factor))
        yield
