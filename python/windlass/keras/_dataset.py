"""A worker's partition of a `keras.utils.PyDataset`."""

import contextlib
import random
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import numpy as np

from .._state import _random


class BatchSubset(keras.utils.PyDataset):  # type: ignore[misc]
    """The batches of a dataset that have the given indices."""

    def __init__(self, dataset: Any, indices: Sequence[int], seed: int) -> None:
        super().__init__(dataset.workers, dataset.use_multiprocessing, dataset.max_queue_size)
        self.dataset, self.indices = dataset, indices
        self._seeds = random.Random(seed)

    def __len__(self) -> int:
        return len(self.indices)

    def __getitem__(self, index: int) -> Any:
        return self.dataset[self.indices[index]]

    def on_epoch_begin(self) -> None:
        with self._common_seed():
            self.dataset.on_epoch_begin()

    def on_epoch_end(self) -> None:
        with self._common_seed():
            self.dataset.on_epoch_end()

    @contextlib.contextmanager
    def _common_seed(self) -> Iterator[None]:
        """Datasets reshuffle between epochs. Partitions stay disjoint only if all workers shuffle alike."""
        if not _random.has_run_seed():
            # A site has its own data, and its generators are never seeded.
            yield
            return
        python_state, numpy_state = random.getstate(), np.random.get_state()
        seed = self._seeds.getrandbits(32)
        random.seed(seed)
        np.random.seed(seed)
        try:
            yield
        finally:
            random.setstate(python_state)
            np.random.set_state(numpy_state)
