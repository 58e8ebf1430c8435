"""Detects replicas that no longer train the same model."""

import numpy as np
from numpy.typing import NDArray

from .._errors import refused
from .._state._replica import Replica

# The names of the parameters, each on a line, and their `Replica.summaries`.
Fingerprint = tuple[str, NDArray[np.float64]]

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
    names = replica.trained_names()
    return "\n".join(names), replica.summaries(names)


def check(fingerprints: dict[int, Fingerprint]) -> None:
    """Raises `Refused` if the parameters of two ranks differ."""
    (first_rank, first), *others = fingerprints.items()
    for rank, other in others:
        if (name := _first_difference(first, other)) is not None:
            raise refused(
                f"the parameter {name} has drifted apart between workers {first_rank} and {rank}",
                hint=f"{HINT}; the forward pass must not change weights, as Embedding does with max_norm",
            )


def _first_difference(first: Fingerprint, other: Fingerprint) -> str | None:
    (lines, expected), (other_lines, found) = first, other
    names = lines.splitlines()
    if lines != other_lines:
        rows = {name: row for row, name in enumerate(other_lines.splitlines())}
        if (missing := next((name for name in names if name not in rows), None)) is not None:
            return missing
        found = found[[rows[name] for name in names]]
    _, norms, sizes = expected.T
    limits = _TOLERANCE * (norms + _TOLERANCE) * np.stack([sizes**0.5, np.ones_like(sizes)])
    differing = np.flatnonzero((np.abs(found - expected).T[:2] > limits).any(axis=0))
    return names[differing[0]] if len(differing) else None
