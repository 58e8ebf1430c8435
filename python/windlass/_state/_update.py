"""Describes one client's contribution to a round."""

import functools
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

NamedArrays = dict[str, NDArray[Any]]


@dataclass
class Update:
    """An update as a custom rule gets it. docs/guides/federated-algorithms.md lists the fields."""

    round: int
    client: int
    examples: int
    work: int
    loss: float
    metrics: dict[str, float]
    delta: NamedArrays = field(repr=False)
    _model: NamedArrays = field(repr=False)

    @functools.cached_property
    def parameters(self) -> NamedArrays:
        """The client's model after its local training."""
        return {name: np.asarray(array - self.delta[name]) for name, array in self._model.items()}
