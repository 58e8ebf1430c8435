"""Detects replicas that no longer train the same model."""

import numpy as np
from numpy.typing import NDArray

from .._errors import refused
from .._state._replica import Kind, Replica

Fingerprint = dict[str, NDArray[np.float64]]

HINT = (
    "every worker must make the same changes to its model and optimizer; if a decision depends on a worker's "
    "own loss or metric, average that with windlass.mean()"
)
# Different CPUs and GPUs may round an optimizer step differently.
_TOLERANCE = 1e-5
# A fingerprint reads the whole model, so it is taken once in this many steps, and more often at the start.
_INTERVAL = 64


def is_due(steps: int) -> bool:
    """Whether the replicas are compared after this step. Weights loaded at the end would hide any drift."""
    return steps % _INTERVAL == 0 or steps.bit_count() == 1


def fingerprint(replica: Replica) -> Fingerprint:
    """Returns the sum and the norm of each parameter."""
    return replica.summaries(replica.names_of(Kind.PARAMETER))


def check(fingerprints: dict[int, Fingerprint]) -> None:
    """Raises `Refused` if the parameters of two ranks differ."""
    (first_rank, first), *others = fingerprints.items()
    for rank, other in others:
        for name, (total, norm, size) in first.items():
            limits = _TOLERANCE * (norm + _TOLERANCE) * np.array([size**0.5, 1])
            if name not in other or np.any(np.abs(other[name][:2] - (total, norm)) > limits):
                raise refused(
                    f"the parameter {name} has drifted apart between workers {first_rank} and {rank}",
                    hint=f"{HINT}; the forward pass must not change weights, as Embedding does with max_norm",
                )
