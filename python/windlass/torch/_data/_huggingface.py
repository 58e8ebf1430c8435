"""Handles the streaming datasets of Hugging Face, which split and shuffle themselves."""

import itertools
from collections.abc import Callable
from types import ModuleType
from typing import Any

from ..._runtime._imports import after_import
from ..._runtime._launcher import seed as run_seed
from ..._runtime._launcher import world_size
from ..._state._objects import is_instance
from .. import _patches

_MODULE = "datasets.iterable_dataset"

_shuffles = itertools.count()


def node_split_of(dataset: Any) -> tuple[int, int] | None:
    """Returns the rank and the number of ranks that `split_dataset_by_node` has been given, if any."""
    split = vars(dataset).get("_distributed") if is_instance(dataset, _MODULE, "IterableDataset") else None
    return None if split is None else (split.rank, split.world_size)


def install() -> None:
    """Makes a `shuffle()` without a seed give all workers the same order."""

    def patch(module: ModuleType) -> None:
        _patches.Patch(module.IterableDataset, "shuffle").install(_shuffle)

    after_import(_MODULE, patch)


def _shuffle(
    shuffle: Callable[..., Any],
    dataset: Any,
    seed: Any = None,
    generator: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    if seed is None and generator is None and world_size() > 1:
        seed = [run_seed(), next(_shuffles)]
    return shuffle(dataset, seed, generator, *args, **kwargs)
