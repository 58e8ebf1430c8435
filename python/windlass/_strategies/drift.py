"""Detects replicas that no longer train the same model."""

from typing import Any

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
# Rows of this length are added in float32, which is faster, and rounds far less than the tolerance.
_ROW = 256


def is_due(steps: int) -> bool:
    """Whether the replicas are compared after this step. Weights loaded at the end would hide any drift."""
    return steps % _INTERVAL == 0 or steps.bit_count() == 1


def fingerprint(replica: Replica) -> Fingerprint:
    """Returns the sum and the norm of each parameter."""
    names = [name for name, kind in replica.kinds().items() if kind is Kind.PARAMETER]
    return {name: _summarize(array) for name, array in replica.read(names).items()}


def _summarize(array: NDArray[Any]) -> NDArray[np.float64]:
    flat = np.ascontiguousarray(array).reshape(-1)
    flat = flat.view(flat.real.dtype)
    split = flat.size - flat.size % _ROW if flat.dtype == np.float32 else 0
    rows, rest = flat[:split].reshape(-1, _ROW), flat[split:]
    total = np.einsum("ij->i", rows).sum(dtype=np.float64) + rest.sum(dtype=np.float64)
    squares = np.einsum("ij,ij->i", rows, rows).sum(dtype=np.float64)
    squares += np.einsum("i,i", rest, rest, dtype=np.float64, casting="same_kind")
    return np.array([total, np.sqrt(squares), flat.size])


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
