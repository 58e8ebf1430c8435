"""Prepares the processes of a DataLoader, above all with a stream's common random numbers.

A process inherits nothing unless it is forked, so everything is passed through `worker_init_fn`.
"""

import functools
import multiprocessing
import random
from collections.abc import Callable
from typing import Any

from torch.utils.data import DataLoader, get_worker_info

from ..._runtime import _unseeded
from ..._runtime._loader_exit import exit_with_script
from ..._state import _own_generators, _random
from .. import _patches
from . import _entropy, _split_draws
from ._split_draws import SplitDraws


def install() -> None:
    """Intercepts the start of a loader's processes."""
    _patches.LOADER_PROCESSES.install(_start)


def _start(start: Callable[..., None], iterator: Any, loader: DataLoader[Any]) -> None:
    # A dataset that refers to a function cannot be pickled while that function is replaced.
    draws = _split_draws.activate(None)
    initialize = loader.worker_init_fn
    try:
        if (entropy := _entropy.current()) is not None:
            process = _LoaderProcess(loader, entropy, is_split=draws is not None)
            loader.worker_init_fn = process.initialize
        if (loader.multiprocessing_context or multiprocessing).get_start_method() == "forkserver":
            loader.worker_init_fn = functools.partial(exit_with_script, loader.worker_init_fn)
        start(iterator, loader)
    finally:
        loader.worker_init_fn = initialize
        _split_draws.activate(draws)


class _LoaderProcess:
    """A wrapper of a loader's `worker_init_fn`. Each of the loader's processes gets a copy."""

    def __init__(self, loader: DataLoader[Any], entropy: random.Random, is_split: bool) -> None:
        self._initialize, self._collate = loader.worker_init_fn, loader.collate_fn
        self._entropy, self._is_split = entropy, is_split
        self._unseeded = [own if _unseeded.is_unseeded(own) else None for own in self._generators(loader)]

    def _generators(self, owner: Any) -> list[Any]:
        return _own_generators.reachable((owner.dataset, self._collate), through_containers=True)

    def initialize(self, worker_id: int) -> None:
        """Called after PyTorch has seeded the global generators from the stream's numbers."""
        _entropy.activate(self._entropy)
        self._seed_module_variables()
        before = _random.capture_host()
        if self._initialize is not None:
            self._initialize(worker_id)
        if self._is_split:
            info: Any = get_worker_info()
            draws = SplitDraws(info.seed, seeded=_random.changed(before, _random.capture_host()))
            _split_draws.activate(draws)

    def _seed_module_variables(self) -> None:
        """A process that is not forked imports the script again, which creates its generators again."""
        if len(found := self._generators(get_worker_info())) != len(self._unseeded):
            return
        for own, original in zip(found, self._unseeded, strict=True):
            if type(own) is type(original) and own is not original:
                _own_generators.set_state(
                    own, _own_generators.seeded_state(own, _entropy.common_bits(128) or 0)
                )
