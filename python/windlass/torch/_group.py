"""Lets the processes of one worker, such as those of torchrun, train as one: the first speaks for all."""

import sys
from typing import Any

import torch
import torch.distributed as dist

from .._launcher import follow


class Group:
    """The processes among which PyTorch averages gradients."""

    def __init__(self) -> None:
        self.leads: bool = dist.get_rank() == 0
        # What NCCL sends has to be on a GPU.
        self._device = "cuda" if dist.get_backend() == "nccl" else "cpu"

    @classmethod
    def found(cls) -> "Group | None":
        """The group that this process belongs to; None if it is by itself."""
        is_one = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
        return cls() if is_one else None

    def tell(self, *numbers: int) -> list[int]:
        """The numbers of the first process. The others give as many, which do not matter."""
        told = torch.tensor(numbers, dtype=torch.int64, device=self._device)
        dist.broadcast(told, 0)
        found: list[int] = told.tolist()
        return found

    def spread(self, tensors: list[Any]) -> None:
        """Gives all processes the values of the first."""
        for tensor in tensors:
            dist.broadcast(tensor, 0)


class Follower:
    """The part of the run in a process that another one speaks for."""

    def __init__(self, group: Group, tensors: list[Any], optimizer: torch.optim.Optimizer) -> None:
        self._group, self._tensors = group, tensors
        if group.tell(0)[0]:
            # The first process evaluates the model alone.
            sys.exit()
        rank, size, seed, self.batches, self.steps = group.tell(0, 0, 0, 0, 0)
        follow(rank, size, seed)
        self.is_over = False
        group.spread(tensors)
        optimizer.register_step_post_hook(lambda *_: self._follow())

    @torch.no_grad()
    def _follow(self) -> None:
        is_due, is_over = self._group.tell(0, 0)
        self.is_over = bool(is_over)
        if is_due:
            self._group.spread(self._tensors)

    @torch.no_grad()
    def finish(self) -> None:
        """Takes over the result."""
        self._group.spread(self._tensors)
