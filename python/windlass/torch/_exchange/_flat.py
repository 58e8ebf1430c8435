"""Describes gradients, and converts them to the flat float32 arrays that the servers receive."""

import operator
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .. import _buckets
from .._buckets import own_gradient
from .._compat import versions_of
from .._model._replica import dtype_name

_is_trained = operator.attrgetter("requires_grad")


class GradientLayout:
    """The trained parameters in buckets, from the last to the first, as a backward pass reaches them."""

    def __init__(self, named: Mapping[str, Tensor]) -> None:
        self.named, self._traits = named, _traits(named)
        trained = {
            name: parameter for name, parameter in reversed(list(named.items())) if parameter.requires_grad
        }
        self.names, self.parameters = list(trained), list(trained.values())
        # The index of each parameter by its id.
        self.indices = {id(parameter): index for index, parameter in enumerate(self.parameters)}
        self.lengths = _buckets.lengths_of(self.parameters)
        self.elements = sum(self.lengths)
        # The gradient of a parameter has the parameter's type, unless the script has set `grad_dtype`.
        self.dtypes = [
            dtype_name(getattr(p, "grad_dtype", p.dtype) or torch.float32) for p in self.parameters
        ]
        self.buckets = _buckets.buckets_of(self.parameters)
        self.is_on_host = all(parameter.is_cpu for parameter in self.parameters)

    def fits(self, named: Mapping[str, Tensor]) -> bool:
        """Whether these are still the same parameters, with the same traits."""
        if named is not self.named:
            if list(named) != list(self.named) or not all(
                map(operator.is_, named.values(), self.named.values())
            ):
                return False
            self.named = named
        return _traits(named) == self._traits


def _traits(named: Mapping[str, Tensor]) -> tuple[list[Any], list[bool]]:
    return _buckets.traits(named.values()), list(map(_is_trained, named.values()))


class GradientStates(NamedTuple):
    """The gradients of some parameters, and the versions of those tensors."""

    gradients: list[Any]
    versions: list[int]

    @staticmethod
    def of(parameters: Iterable[Tensor]) -> "GradientStates":
        """Returns the current ones."""
        gradients = list(map(own_gradient, parameters))
        return GradientStates(gradients, versions_of(gradients))

    def part(self, bucket: slice) -> "GradientStates":
        """Returns those of a bucket."""
        return GradientStates(self.gradients[bucket], self.versions[bucket])

    def changes(self, later: "GradientStates") -> list[bool]:
        """Returns whether each gradient has been replaced or modified in between."""
        replaced = map(operator.is_not, self.gradients, later.gradients)
        return list(map(operator.or_, replaced, map(operator.ne, self.versions, later.versions)))


def flatten(gradient: Tensor) -> Tensor:
    """Returns a tensor as flat float32, copying it only if necessary."""
    gradient = gradient.to_dense()
    if gradient.is_complex():
        gradient = torch.view_as_real(gradient.resolve_conj())
    return gradient.float().reshape(-1).contiguous()
