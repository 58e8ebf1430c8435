"""Makes a `torch.distributed` process group act as one worker. Only its leader, rank 0, joins the run."""

import sys
from typing import Any

import torch
import torch.distributed as dist

from ..._runtime._launcher import WorkerInfo, follow, worker_info
from ..._state import _tree
from ..._strategies import Strategy
from .._model._replica import TorchReplica


def has_peers() -> bool:
    """Whether the default group, within which PyTorch averages gradients, has other processes."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def is_follower() -> bool:
    """Whether another process joins the run on behalf of this one."""
    return has_peers() and dist.get_rank() != 0


def _broadcast(tree: Any = None) -> Any:
    """Returns the leader's tree."""
    # NCCL can only send tensors that are on a GPU.
    device = "cuda" if dist.get_backend() == "nccl" else "cpu"
    data = bytearray(_tree.dumps(tree))
    length = torch.tensor(len(data), device=device)
    dist.broadcast(length, 0)
    buffer = torch.frombuffer(data if dist.get_rank() == 0 else bytearray(int(length)), dtype=torch.uint8).to(
        device
    )
    dist.broadcast(buffer, 0)
    return tree if dist.get_rank() == 0 else _tree.loads(buffer.cpu().numpy().tobytes())


def introduce(is_evaluator: bool = False, is_federated: bool = False) -> bool:
    """Gives the followers the leader's position in the run. Returns whether the mode is federated."""
    is_evaluator, is_federated, info = _broadcast(
        None if is_follower() else (is_evaluator, is_federated, tuple(worker_info()))
    )
    if is_follower():
        if is_evaluator:
            # The leader evaluates the model without its followers.
            sys.exit()
        follow(WorkerInfo(*info))
    return bool(is_federated)


class Leader:
    """Passes on what it receives from the run."""

    def __init__(self, strategy: Strategy, replica: TorchReplica) -> None:
        self._strategy, self._replica = strategy, replica
        self._sent_writes, self._sent_restores = -1, 0

    def synchronize(self, epoch_start: tuple[int, int] | None = None) -> None:
        """Sends the model and the optimizer state, if they have been replaced, to `Follower.receive`."""
        replica = self._replica
        tensors = replica.read_all() if replica.writes != self._sent_writes else {}
        state = replica.shared_state() if replica.state.restores != self._sent_restores else None
        self._sent_writes, self._sent_restores = replica.writes, replica.state.restores
        _broadcast((tensors, state, self._strategy.is_over, epoch_start))


class Follower:
    """A process that receives the run's parameters from its group's leader."""

    def __init__(self, replica: TorchReplica, optimizers: list[torch.optim.Optimizer]) -> None:
        self._replica, self.is_over = replica, False
        self._hooks = [optimizer.register_step_post_hook(self._after_step) for optimizer in optimizers]
        self.receive()

    def _after_step(self, *_: Any) -> None:
        self.receive()

    def receive(self) -> tuple[int, int] | None:
        """Returns the epoch and the number of its completed batches, if the leader has just begun one."""
        tensors, state, self.is_over, epoch_start = _broadcast()
        self._replica.write(tensors)
        if state is not None:
            self._replica.load_shared_state(state, 0)
        return epoch_start  # type: ignore[no-any-return]

    def finish(self) -> None:
        """Receives the final parameters."""
        for hook in self._hooks:
            hook.remove()
        self.receive()
