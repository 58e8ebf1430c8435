"""Partitions an Opacus loader without changing the probability with which it samples an example."""

import copy
from typing import Any

from torch.utils.data import Subset

from ..._errors import if_script_joins, refused
from ..._runtime import _partition
from ..._runtime._launcher import worker_info
from .._privacy import splits_batches
from ._order import labels_of


def poisson_sampler_of(loader: Any) -> Any:
    """Returns the sampler of the batches that the optimizer steps on."""
    return loader.batch_sampler.sampler if splits_batches(loader) else loader.batch_sampler


def partition(loader: Any, labels: Any) -> Any:
    """Returns a copy of the loader that takes as many steps, but only on this worker's examples."""
    info, dataset = worker_info(), loader.dataset
    if info.clients > info.size:
        raise refused(
            "with `--workers-max`, two workers may get the same examples, whose steps Opacus then "
            "undercounts",
            hint=if_script_joins(
                "remove the flag, or give each worker its own data and pass partition=False to join()",
                otherwise="remove the flag",
            ),
        )
    rows = _partition.rows(len(dataset), lambda: labels_of(dataset) if labels is None else labels)
    sampler = copy.copy(poisson_sampler_of(loader))
    sampler.num_samples = len(rows)
    if splits_batches(loader):
        sampler, logical = copy.copy(loader.batch_sampler), sampler
        sampler.sampler = logical
    own = copy.copy(loader)
    # A DataLoader rejects assignments to these attributes.
    vars(own).update(dataset=Subset(dataset, rows.tolist()), batch_sampler=sampler, is_windlass_copy=True)
    return own
