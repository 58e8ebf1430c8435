"""The loader that `join` returns."""

import gc
import itertools
import sys
import threading
import weakref
from collections.abc import Generator, Iterator
from fractions import Fraction
from types import FrameType, GeneratorType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DistributedSampler, RandomSampler

from ..._batches import Epoch, StreamEpoch
from ..._errors import if_script_joins, note, refused
from ..._runtime import _agreement, _island
from ..._runtime._launcher import rank, report_changed_resume, worker_info, world_size
from ..._state._progress import Cursor
from .. import _privacy
from .._exchange._average import AverageTraining
from .._exchange._events import TrainingEvents
from .._exchange._training import Training
from .._observer import driver
from .._steps import examples_in
from . import _horizon, _poisson
from ._balanced import BalancedEpoch
from ._epochs import Fetcher, IndexEpoch
from ._order import Batching, Division, division_of, has_indices, length_of, sampler_of, total_if_sharded
from ._stream import Stream
from ._training_epoch import TrainingEpoch


class PartitionedLoader:
    """A loader that yields this worker's batches while the script trains, and all batches otherwise."""

    # Whether batches that the script loads early wait in a queue until it trains on them.
    queues_prefetched = True

    def __init__(self, loader: Any, partition: bool, labels: Any, is_federated: bool) -> None:
        self.original = loader
        self.division = self._choose_division(partition, is_federated)
        self._is_partitioning_off = not partition
        # The dataset that all workers must have, because they partition it by position.
        self._common = None if self.division is Division.OWN else getattr(loader, "dataset", loader)
        # An Opacus loader draws its own batches, from the examples that stay with this worker.
        self.is_poisson = _privacy.is_poisson(loader)
        if self.is_poisson and self.division is not Division.OWN:
            self.original, self.division = _poisson.partition(loader, labels), Division.OWN
        self.has_indices, self._stream = has_indices(loader) and not self.is_poisson, Stream(loader)
        self._batching = Batching(loader, labels) if self.has_indices else None
        self._fetcher = None if self._batching is None else Fetcher(loader)
        if self._batching is None and self.division is Division.FIXED and worker_info().partition != "iid":
            raise refused(
                f"`--partition {worker_info().partition}` needs a DataLoader over a map-style dataset",
                hint=if_script_joins(
                    "partition the data with windlass.shard(), and pass partition=False to join()",
                    otherwise="use a map-style dataset, or remove the flag",
                ),
            )
        is_indexed = self.has_indices or self.is_poisson or isinstance(loader, (list, tuple))
        is_compared = is_indexed and self._common is not None and world_size() > 1
        self._summary = _agreement.describe_dataset(self._common) if is_compared else []
        is_reshuffled = self.division is Division.SHARED and isinstance(sampler_of(loader), RandomSampler)
        self._examples = _agreement.describe_examples(self._common, is_reshuffled) if is_compared else None
        # Whether the script may also use this loader for loops that do not train, and whether it has trained.
        self.is_guessed = self.has_trained = False
        # The position in the latest epoch.
        self.cursor: Cursor | None = None
        # Whether iterating over the original loader leads to this one, under `python -m windlass`.
        self.is_automatic = False
        self._latest: weakref.ref[_Iterator] | None = None
        self._averages = False
        # The epoch in progress under `--balance`.
        self.balanced: BalancedEpoch | None = None
        # Maps this worker's number of batches at `join` to that of its steps, which includes fillers.
        self._padded_lengths: dict[int, int] = {}

    def _choose_division(self, partition: bool, is_federated: bool) -> Division:
        return division_of(self.original, partition, is_federated)

    def __getattr__(self, name: str) -> Any:
        if name == "original":
            raise AttributeError(name)
        return getattr(self.original, name)

    @property
    def is_for_training(self) -> bool:
        """Like `has_trained`, but already true after the first gradient."""
        return self.has_trained or self.cursor is not None and self.cursor.has_trained

    def total_examples(self) -> int:
        """Returns the examples in one epoch of all workers, or 0 if that is unknown."""
        dataset = getattr(self.original, "dataset", None)
        length = length_of(dataset) or 0
        if self.division is not Division.OWN:
            return length
        if self._common is not None:
            return len(self._common)
        own = length_of(getattr(self.original, "sampler", None)) or length
        return total_if_sharded(dataset) or own * world_size()

    def __len__(self) -> int:
        if not torch.is_grad_enabled():
            return len(self.original)
        if (training := driver().training) is not None:
            self._averages = training.averages
        return self.length_for_script(self._averages)

    def length_for_script(self, averages: bool) -> int:
        """Returns the number of steps in one epoch of this worker."""
        if self.balanced is not None and (length := self.balanced.progress.length_for_script()):
            return length
        if self._batching is not None:
            self._batching.warn_if_count_varies(self.division)
        length = self.own_length(averages)
        return self._padded_lengths.get(length, length)

    def count_fillers(self, training: TrainingEvents) -> None:
        """Makes `len` the same on all workers that take the same steps, because schedules depend on it."""
        assert isinstance(training, Training)
        if training.averages and self.division is not Division.SHARED:
            own = 0 if length_of(self.original) is None else self.own_length(averages=True)
            self._padded_lengths = {own: max(training.strategy.gather_numbers(own, "joining the run"))}

    def own_length(self, averages: bool) -> int:
        """Returns the number of batches in one epoch of this worker."""
        if self._batching is not None:
            return self._batching.count(self.division, averages)
        if self.division is Division.OWN:
            return len(self.original)
        return len(range(0 if averages else rank(), len(self.original), world_size()))

    def __iter__(self) -> Iterator[Any]:
        if not torch.is_grad_enabled() or (training := driver().training) is None:
            return self.read_all()
        # The script may still hold the iterator of an epoch that it has abandoned.
        if self._latest is not None and (previous := self._latest()) is not None:
            previous.abandon()
        iterator = _Iterator(self, training)
        self._latest = weakref.ref(iterator)
        return iterator

    def batches(self, training: TrainingEvents, completed: list[int]) -> Generator[Any, None, None]:
        """Yields one epoch, and first sets `completed[0]` to the batches that a restart has skipped."""
        assert isinstance(training, Training)
        if training.step_count:
            # A script that makes a new loader during its training may draw other examples for each epoch.
            self._examples = None
        return TrainingEpoch(self, training, completed).batches()

    def read_all(self) -> Iterator[Any]:
        """Returns the original loader's iterator."""
        iterate = getattr(type(self.original).__iter__, "__wrapped__", iter) if self.is_automatic else iter
        batches: Iterator[Any] = iterate(self.original)
        return batches

    def _own_stream(self, training: Training, epoch: int) -> Iterator[Any]:
        if self.division is Division.OWN:
            if self._may_be_split(training):
                return self._stream.all_batches(self.read_all, training.strategy, epoch)
            return self.read_all()
        if isinstance(self.original, (list, tuple)) or world_size() == 1:
            return itertools.islice(self.read_all(), rank(), None, world_size())
        return self._stream.own_batches(self.read_all, training.strategy, epoch)

    def _may_be_split(self, training: Training) -> bool:
        """Whether the script may shuffle a stream that all workers have, and then split it itself."""
        is_private = training.strategy.launcher.is_private or training.privacy is not None
        if not self._is_partitioning_off or is_private or world_size() == 1:
            return False
        return not isinstance(self.original, (list, tuple)) and worker_info().partition != "own"

    def open_epoch(self, training: Training, cursor: Cursor) -> Epoch:
        """Returns the source of this worker's batches."""
        self.cursor = cursor
        if isinstance(training, AverageTraining):
            training.check_structure(training.replica.parameters())
        if training.privacy is not None and self.is_poisson:
            self.prepare_privacy(training.privacy)
        if _privacy.splits_batches(self.original):
            # Skipping a part of a batch would leave the optimizer with its signal to skip a step.
            cursor.offset = 0
        if self._batching is None or self._fetcher is None:
            # The calls of a prefetching thread would get between those of the training.
            is_alone = training.averages and threading.current_thread() is not threading.main_thread()
            return StreamEpoch(
                training.strategy,
                cursor,
                lambda: self._own_stream(training, cursor.epoch),
                self._examples_in,
                self.original,
                self._stream.known_sizes if is_alone else None,
            )
        if cursor.is_resumed and cursor.offset and training.strategy.averages and self.original.num_workers:
            note(
                "the loader's processes have started again, so any random augmentations differ from those of "
                "an uninterrupted run"
            )
        cursor.is_shared = self.division is Division.SHARED and _island.current is None
        if cursor.is_shared and training.schedules is not None:
            self.balanced = BalancedEpoch(
                training.strategy, cursor, self._batching, self._fetcher, training.schedules
            )
            return self.balanced
        dataset, all_draw = self.original.dataset, training.between_epochs is not None
        return IndexEpoch(
            training.strategy, cursor, self._batching, self.division, self._fetcher, dataset, all_draw
        )

    def pace(self, training: Training) -> Fraction | None:
        """Returns how many batches one process would have for each of this worker's, if that is more."""
        if self._batching is None or length_of(self.original.batch_sampler) is None:
            return None
        whole, own = len(self.original.batch_sampler), self.own_length(training.averages)
        return Fraction(whole, own) if whole > own > 0 else None

    def _examples_in(self, batch: Any) -> int:
        # An empty batch of Opacus is a step too, and the sizes of its batches are private.
        return 1 if self.is_poisson else examples_in(batch, getattr(self.original, "batch_size", None))

    def prepare_privacy(self, privacy: _privacy.Privacy) -> None:
        """Adapts Opacus to the partition. Raises `Refused` if its accountant would count too little."""
        if self.is_poisson:
            own, steps = len(self.original.dataset), len(_poisson.poisson_sampler_of(self.original))
            return privacy.set_partition(own, own if self._common is None else len(self._common), steps)
        if worker_info().clients > 1 and (self.division is not Division.OWN or self._reshuffles()):
            raise refused(
                "with Opacus, every example must stay with one worker, and keep the rate at which it is "
                "sampled",
                hint="pass the loader that make_private() returns, with poisson_sampling=True, or call "
                "windlass.shard() on the data before make_private()",
            )

    def _reshuffles(self) -> bool:
        """Whether the script's sampler gives this worker other examples in each epoch."""
        sampler = sampler_of(self.original)
        return isinstance(sampler, DistributedSampler) and sampler.shuffle

    def _moves_examples(self) -> bool:
        """Whether that sampler spans several clients, rather than the processes of one."""
        info = worker_info()
        return info.clients > 1 and self._reshuffles() and sampler_of(self.original).num_replicas == info.size

    def on_first_training(self, training: Training, cursor: Cursor) -> None:
        """Called once the script is known to train on this loader."""
        self.has_trained = True
        if self._common is not None:
            training.input_check.stop()
        if training.strategy.launcher.has_client_privacy and self._moves_examples():
            raise refused(
                "under `--dp-clip`, every example must stay with one client",
                hint="remove the DistributedSampler, or pass shuffle=False to it",
            )
        if training.privacy is not None and not self.is_poisson:
            self.prepare_privacy(training.privacy)
        if self._summary:
            key = f"epoch {cursor.epoch} of training {training.strategy.progress.training}"
            _agreement.record("datasets", key, self._summary)
            _agreement.record("examples", key, self._examples)

    def after_training_epoch(self, training: Training, is_by_epochs: bool) -> None:
        """Called after the last batch of an epoch in which the script has trained."""
        if self.is_guessed and self._batching is not None:
            whole = len(self.original.batch_sampler)
            _horizon.check_epoch(training, whole, self.own_length(training.averages), is_by_epochs)

    def read_rest(self, epoch: Epoch, loaded: int) -> Iterator[Any]:
        """Returns all batches except the first ones of this worker, for a loop that does not train."""
        if not isinstance(epoch, (IndexEpoch, BalancedEpoch)):
            first, stride = (0, 1) if self.division is Division.OWN else (rank(), world_size())
            own = range(first, first + loaded * stride, stride)
            return (batch for index, batch in enumerate(self.read_all()) if index not in own)
        assert self._batching is not None and self._fetcher is not None
        order = self._batching.draw()
        rest = self._batching.select(order, ~np.isin(order.indices, epoch.first_indices(loaded)))
        return self._fetcher.load([rest[batch] for batch in range(len(rest))])


class _Iterator:
    """One epoch of a `PartitionedLoader`."""

    def __init__(self, loader: PartitionedLoader, training: TrainingEvents) -> None:
        self._loader, self._training = loader, training
        self._has_started, self._steps_at_start = False, training.step_count
        # The number of batches that the script had finished before a restart, once that is known.
        self._completed = [0]
        self._batches = loader.batches(training, self._completed)
        self._is_counting = False

    def __iter__(self) -> "_Iterator":
        return self

    def __len__(self) -> int:
        return len(self._loader)

    def abandon(self) -> None:
        """Ends the epoch, unless the script is using it together with the next one."""
        if self._has_started and self._steps_at_start != self._training.step_count:
            self._batches.close()

    def __next__(self) -> Any:
        if self._is_counting:
            return None
        self._has_started = True
        batch = next(self._batches)
        if completed := self._completed.pop() if self._completed else 0:
            self._advance_enumerate(completed)
        return batch

    def _advance_enumerate(self, count: int) -> None:
        """Makes `enumerate(loader)` continue its count, on which gradient accumulation usually depends."""
        if _is_enumerated(sys._getframe(2)):
            report_changed_resume(
                "resumed-enumerate",
                "the script enumerates a wrapper of its loader, so the count starts at 0 after the restart",
                hint="enumerate the loader itself, as in tqdm(enumerate(loader), total=len(loader))",
            )
        self._is_counting = True
        for counter in gc.get_referrers(self):
            if type(counter) is enumerate:
                # It takes its next number only after this call has returned.
                for _ in range(count):
                    next(counter)
        self._is_counting = False


def _is_enumerated(frame: FrameType) -> bool:
    """Whether the frame is that of a generator, such as tqdm's, whose items `enumerate` counts."""
    counters = (value for value in gc.get_objects() if type(value) is enumerate)
    return any(
        isinstance(source, GeneratorType) and source.gi_frame is frame
        for source in gc.get_referents(*counters)
    )
