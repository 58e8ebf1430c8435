"""The driver of a script that calls `windlass.torch.join`."""

from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ..._runtime._launcher import launcher
from .. import _graphs
from .._data._loader import PartitionedLoader
from .._exchange._events import TrainingEvents
from .._exchange._flat import GradientStates
from .._exchange._prefetch import Prefetch
from .._exchange._training import Training
from .._islands._group import is_island
from .._model._replica import TorchReplica
from .._observer import TorchDriver
from .._steps import Closure, loss_of
from . import _island
from ._request import Request, check, start


class Joined(TorchDriver):
    """A driver that passes PyTorch's events on to the training that it has begun."""

    _training: TrainingEvents | None = None

    @property
    def training(self) -> TrainingEvents | None:
        return None if self._training is None or self._training.is_finished else self._training

    def begin(self, request: Request) -> PartitionedLoader | None:
        """Begins a training, and returns its loader."""
        check(request)
        _graphs.check_joining(p for model in request.models for p in model.parameters())
        loader: PartitionedLoader | None
        if is_island():
            self._training, loader = _island.begin(request)
            return loader
        link = launcher()
        assert link is not None
        replica = TorchReplica(request.models, request.optimizers, request.buffers, request.schedulers)
        loader = request.loader
        if loader is not None and not isinstance(loader, PartitionedLoader):
            loader = PartitionedLoader(loader, request.partition, request.labels, link.is_federated)
        self._training = start(request, link, replica, loader)
        if loader is not None:
            loader.count_fillers(self._training)
        return loader

    def finish_training(self) -> None:
        if self.training is not None:
            self.training.finish()

    def deactivate(self) -> None:
        self.finish_training()

    def backward(self, run_backward: Callable[[], None], roots: Any) -> None:
        self.join_if_ready()
        if (training := self.training) is None:
            return run_backward()
        if isinstance(training, Training):
            training.before_training()
        for prefetch in self._prefetches():
            prefetch.before_backward()
        training.backward(run_backward, roots, loss_of(roots))
        if isinstance(training, Training):
            training.manual_update_check.on_backward()

    def capture_backward(self, run_backward: Callable[[], None]) -> None:
        """With local gradients, a step after a replay is like one on gradients that are set by hand."""
        self.join_if_ready()
        training = self.training
        parameters = [*training.replica.parameters().values()] if training and training.averages else []
        before = GradientStates.of(parameters)
        run_backward()
        if any(before.changes(GradientStates.of(parameters))):
            raise _graphs.lost_replays("a backward() that has to average the gradients")

    def check_captured_step(self, optimizer: Optimizer) -> None:
        self.join_if_ready()
        if self.training is not None and self.training.trains(optimizer):
            raise _graphs.lost_replays("optimizer.step()")

    def load_state_dict(self, load: Callable[[], Any], module: nn.Module) -> Any:
        result, training = load(), self.training
        if training is not None and (names := training.replica.names_in(module, result.missing_keys)):
            training.on_load(names)
        return result

    def before_step(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        if (training := self.training) is None or not training.nested_steps:
            self.join_if_ready()
            if (training := self.training) is None or not training.trains(optimizer):
                return None
            closure = training.before_step(optimizer, closure)
        training.nested_steps += 1
        return closure

    def after_step(self, optimizer: Optimizer) -> None:
        if (training := self.training) is not None and training.nested_steps:
            training.nested_steps -= 1
            if not training.nested_steps:
                training.after_step(optimizer)
                for prefetch in self._prefetches():
                    prefetch.after_step()

    def _prefetches(self) -> list[Prefetch]:
        training = self.training
        return [p for p in training.prefetches if not p.is_done] if isinstance(training, Training) else []
