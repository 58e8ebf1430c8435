"""Describes the models that a script wraps in `DistributedDataParallel`."""

import dataclasses
import weakref
from collections.abc import Callable, Sequence

import torch
from torch import nn
from torch.distributed import GradBucket
from torch.nn.parallel import DistributedDataParallel

from ..._state._replica import Identity, Kind
from ..._state._variables import FROZEN_MAX
from .._model._replica import TorchReplica

# A communication hook of DDP. Its first argument is the model whose gradients are in the bucket.
Hook = Callable[["Wrapped", GradBucket], torch.futures.Future[torch.Tensor]]

_PADDING = "windlass.padding"


@dataclasses.dataclass(eq=False)
class Wrapped:
    """A module that has been wrapped. It outlives its wrapper, so that it can be saved at the exit."""

    module: nn.Module
    wrapper: weakref.ref[DistributedDataParallel]
    # The ids of the parameters whose gradients DDP would average.
    trained: set[int]
    shares_buffers: bool
    # Whether every rank has the same, complete module.
    is_replicated: bool

    @classmethod
    def of(cls, wrapper: DistributedDataParallel, ranks: int) -> "Wrapped":
        """Describes a wrapper that has just been constructed."""
        parameters = list(wrapper.module.parameters())
        is_whole = not wrapper.parameters_to_ignore and not any(map(is_sharded, parameters))
        return cls(
            wrapper.module,
            weakref.ref(wrapper),
            trained={id(parameter) for parameter in parameters if parameter.requires_grad},
            shares_buffers=wrapper.broadcast_buffers,
            is_replicated=is_whole and wrapper.process_group.size() == ranks,
        )


def identity_of(models: Sequence[Wrapped]) -> Identity | None:
    """Like `Replica.identity`, but None unless every rank has the whole model."""
    return DdpReplica(models).identity() if models and all(m.is_replicated for m in models) else None


def is_sharded(parameter: torch.Tensor) -> bool:
    """Whether each rank has only a part of this parameter, as under FSDP."""
    return type(parameter).__name__ in ("DTensor", "FlatParameter")


class DdpReplica(TorchReplica):
    """The tensors that DDP would keep equal. Frozen parameters are equal already."""

    def __init__(self, models: Sequence[Wrapped], parameters_min: int = 0) -> None:
        modules = list({id(model.module): model.module for model in models}.values())
        super().__init__(modules, [], "mean" if any(model.shares_buffers for model in models) else "own")
        ids = set[int]().union(*(model.trained for model in models))
        self._trained = self._fixed_parameters = {n: p for n, p in self.parameters().items() if id(p) in ids}
        self.is_on_host &= all(parameter.is_cpu for parameter in self._trained.values())
        self.rounds_parameters |= any(p.element_size() < 4 for p in self._trained.values())
        if sum(parameter.numel() for parameter in self._trained.values()) < parameters_min:
            # The number of shards was fixed before the model was known, and each needs a part.
            self._trained[_PADDING] = torch.zeros(parameters_min)

    def _all_kinds(self) -> dict[str, Kind]:
        # A script may freeze parameters for a part of each step, as a GAN does.
        return super()._all_kinds() | dict.fromkeys(self._trained, Kind.PARAMETER)

    def has_its_parameters(self) -> bool:
        """Whether the trained parameters are still part of the modules."""
        current = {id(parameter) for parameter in self._listed()[0].values()}
        return all(id(p) in current for name, p in self._trained.items() if name != _PADDING)

    def _saved(self) -> dict[str, torch.Tensor]:
        """Omits the frozen parameters if there are many, as in the base model of LoRA."""
        trained = {id(parameter) for parameter in self._trained.values()}
        frozen = {id(p): p.numel() for p in self._listed()[0].values() if id(p) not in trained}
        omitted = frozen if sum(frozen.values()) > FROZEN_MAX and self.has_its_parameters() else {}
        return {key: tensor for key, tensor in super()._saved().items() if id(tensor) not in omitted}
