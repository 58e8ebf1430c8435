"""Watches a script's data loaders without changing them, to count its examples and find its epochs."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.data.dataloader import _BaseDataLoaderIter

from .._stream import examples_in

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
    # The number of backward passes when the epoch ended.
    ended_after: int | None = None


class Loaders:
    """The loader that a script trains on is the last one that it has read before a backward pass."""

    def __init__(self, on_epoch_end: Callable[[], None], on_unclear_epoch: Callable[[str], None]) -> None:
        self._on_epoch_end, self._on_unclear_epoch = on_epoch_end, on_unclear_epoch
        self._read: _Epoch | None = None
        self._trained: _Epoch | None = None
        self._examples = 0
        fetch = _BaseDataLoaderIter.__next__

        @functools.wraps(fetch)
        def observed_next(iterator: _BaseDataLoaderIter) -> Any:
            if not torch.is_grad_enabled():
                return fetch(iterator)
            epoch = self._on_request(iterator)
            batch = fetch(iterator)
            epoch.uncounted_examples += examples_in(batch)
            return batch

        _BaseDataLoaderIter.__next__ = observed_next  # type: ignore[method-assign, assignment]

    @property
    def is_training_on_one(self) -> bool:
        """Whether the script has trained on a loader."""
        return self._trained is not None

    def _on_request(self, iterator: _BaseDataLoaderIter) -> _Epoch:
        # With persistent workers, one iterator serves all epochs.
        if iterator._num_yielded == 0 or not hasattr(iterator, _ATTRIBUTE):
            setattr(iterator, _ATTRIBUTE, _Epoch(id(iterator._dataset), _length(iterator)))
            previous = self._trained
            if (
                previous is not None
                and previous.ended_after is None
                and previous.dataset_id == id(iterator._dataset)
            ):
                self._on_unclear_epoch(
                    "an epoch that is cut short or has no length ends only when the next one begins"
                )
                self._end(previous)
        epoch: _Epoch = getattr(iterator, _ATTRIBUTE)
        epoch.requests += 1
        self._read = epoch
        return epoch

    def after_backward(self) -> None:
        """Attributes a backward pass to the latest loader."""
        if (epoch := self._read) is not None:
            self._trained = epoch
            self._examples += epoch.uncounted_examples
            epoch.backward_passes, epoch.uncounted_examples = epoch.backward_passes + 1, 0

    def take_examples(self) -> int:
        """Returns the examples since the last call. Without a loader, each step counts as one."""
        examples, self._examples = self._examples, 0
        return examples if self.is_training_on_one else 1

    def after_step(self) -> None:
        """Ends the epoch if this step has trained on its last batch."""
        if (epoch := self._trained) is None:
            return
        if epoch.lookahead is None:
            epoch.lookahead = max(epoch.requests - epoch.backward_passes, 0)
        if epoch.ended_after is not None:
            if epoch.backward_passes >= 2 * epoch.ended_after:
                self._on_unclear_epoch("the script keeps training after its DataLoader has ended")
        elif epoch.length is not None and epoch.requests - epoch.lookahead >= epoch.length:
            self._end(epoch)

    def _end(self, epoch: _Epoch) -> None:
        epoch.ended_after = epoch.backward_passes
        self._on_epoch_end()


def _length(iterator: _BaseDataLoaderIter) -> int | None:
    try:
        return len(iterator)
    except TypeError:
        return None
