"""Watches a script's data loaders without changing them, to count its examples and find its epochs."""

import dataclasses
from collections.abc import Callable
from typing import Any

import torch

from .. import _patches
from .._compat import LoaderIterator, position_of
from .._data._order import length_of
from .._steps import StepTracker, examples_in

# The attribute of a loader's iterator that holds its `_Epoch`.
_ATTRIBUTE = "_windlass_epoch"


@dataclasses.dataclass
class _Epoch:
    dataset_id: int
    length: int | None
    # The batches that have been asked for, including any attempt after the last one.
    requests: int = 0
    backward_passes: int = 0
    # The batches that the script loads before it needs them, as Accelerate does. The first step shows this.
    lookahead: int | None = None
    uncounted_examples: int = 0
    steps_since_request: int = 0
    has_ended: bool = False

    @property
    def is_at_last_batch(self) -> bool:
        return self.length is not None and self.requests - (self.lookahead or 0) >= self.length


class Loaders:
    """The loader that a script trains on is the last one that it has read before a backward pass."""

    def __init__(
        self, steps: StepTracker, on_epoch_end: Callable[[], None], on_unclear_epoch: Callable[[str], None]
    ) -> None:
        self._steps, self._on_epoch_end, self._on_unclear_epoch = steps, on_epoch_end, on_unclear_epoch
        self._read: _Epoch | None = None
        self._trained: _Epoch | None = None
        # The most steps that the script has taken on one batch. A GAN takes two.
        self._steps_per_batch = 1
        _patches.LOADER_NEXT.install(self._next_batch)

    def _next_batch(self, fetch: Callable[..., Any], iterator: LoaderIterator) -> Any:
        if not torch.is_grad_enabled():
            return fetch(iterator)
        epoch = self._on_request(iterator)
        batch = fetch(iterator)
        epoch.uncounted_examples += examples_in(batch)
        return batch

    @property
    def is_training_on_one(self) -> bool:
        """Whether the script has trained on a loader."""
        return self._trained is not None

    @property
    def is_in_epoch(self) -> bool:
        """Whether the script is training on a batch that it has just loaded."""
        return self._trained is not None and not self._trained.has_ended

    def _on_request(self, iterator: LoaderIterator) -> _Epoch:
        dataset, yielded = position_of(iterator)
        # With persistent workers, one iterator serves all epochs.
        if yielded == 0 or not hasattr(iterator, _ATTRIBUTE):
            setattr(iterator, _ATTRIBUTE, _Epoch(id(dataset), length_of(iterator)))
            previous = self._trained
            if previous is not None and not previous.has_ended and previous.dataset_id == id(dataset):
                self._on_unclear_epoch(
                    "an epoch that is cut short or has no length ends only when the next one begins"
                )
                self._end(previous)
        epoch: _Epoch = getattr(iterator, _ATTRIBUTE)
        if epoch.steps_since_request and epoch.is_at_last_batch and not epoch.has_ended:
            self._end(epoch)
        epoch.requests, epoch.steps_since_request = epoch.requests + 1, 0
        self._read = epoch
        return epoch

    def after_backward(self) -> None:
        """Attributes a backward pass to the latest loader."""
        if (epoch := self._read) is not None:
            self._trained = epoch
            self._steps.on_batch(epoch.uncounted_examples)
            epoch.backward_passes, epoch.uncounted_examples = epoch.backward_passes + 1, 0

    def after_step(self) -> None:
        """Ends the epoch if this step is the last that its last batch can be expected to get."""
        if (epoch := self._trained) is None:
            return
        if epoch.lookahead is None:
            epoch.lookahead = max(epoch.requests - epoch.backward_passes, 0)
        epoch.steps_since_request += 1
        self._steps_per_batch = max(self._steps_per_batch, epoch.steps_since_request)
        if epoch.has_ended:
            self._on_unclear_epoch("the script keeps training after the step that seemed to end an epoch")
        elif epoch.is_at_last_batch and epoch.steps_since_request == self._steps_per_batch:
            self._end(epoch)

    def _end(self, epoch: _Epoch) -> None:
        epoch.has_ended = True
        self._on_epoch_end()
