"""Makes a `torch.distributed` process group act as one worker. Only its leader, rank 0, joins the run."""

import sys
from typing import Any

import torch
import torch.distributed as dist

from .._launcher import WorkerInfo, follow


class Group:
    """The default process group, within which PyTorch averages gradients."""

    def __init__(self) -> None:
        self.is_leader: bool = dist.get_rank() == 0
        # NCCL can only send tensors that are on a GPU.
        self._device = "cuda" if dist.get_backend() == "nccl" else "cpu"

    @classmethod
    def current(cls) -> "Group | None":
        """Returns this process's group, or None unless it is one of several processes."""
        has_peers = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
        return cls() if has_peers else None

    def broadcast_ints(self, *numbers: int) -> list[int]:
        """Returns the leader's numbers. Followers pass the same number of placeholders."""
        tensor = torch.tensor(numbers, dtype=torch.int64, device=self._device)
        dist.broadcast(tensor, 0)
        received: list[int] = tensor.tolist()
        return received

    def broadcast_tensors(self, tensors: list[Any]) -> None:
        """Copies the leader's tensors to every process."""
        for tensor in tensors:
            dist.broadcast(tensor, 0)


class Follower:
    """A process that receives the run's parameters from its group's leader."""

    def __init__(self, group: Group, tensors: list[Any], optimizer: torch.optim.Optimizer) -> None:
        self._group, self._tensors = group, tensors
        (is_evaluator,) = group.broadcast_ints(0)
        if is_evaluator:
            # The leader evaluates the model without its followers.
            sys.exit()
        rank, size, seed, self.batches, self.steps = group.broadcast_ints(0, 0, 0, 0, 0)
        follow(WorkerInfo(rank, size, seed))
        self.is_over = False
        group.broadcast_tensors(tensors)
        optimizer.register_step_post_hook(lambda *_: self._after_step())

    @torch.no_grad()
    def _after_step(self) -> None:
        has_synced, is_over = self._group.broadcast_ints(0, 0)
        self.is_over = bool(is_over)
        if has_synced:
            self._group.broadcast_tensors(self._tensors)

    @torch.no_grad()
    def finish(self) -> None:
        """Receives the final parameters."""
        self._group.broadcast_tensors(self._tensors)
