"""Pipeline parallelism: each worker holds one stage of the model, and passes activations to the next.

The script does not import Windlass. Only the launch command differs:

    torchrun --nproc-per-node 2 examples/pipeline/train.py
    windlass train --workers 2 -- python -m windlass examples/pipeline/train.py
"""

from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.utils.data import DataLoader, TensorDataset

OUTPUT = Path("out/pipeline")
WIDTH, MICROBATCHES = 64, 4


def rings(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns noisy points on three concentric rings, and the ring of each."""
    labels, angles = torch.randint(3, (count,)), torch.rand(count) * 2 * torch.pi
    radii = labels + 1 + 0.1 * torch.randn(count)
    return torch.stack([radii * angles.cos(), radii * angles.sin()], dim=1), labels


def build_stage(index: int, stages: int) -> nn.Module:
    """Returns one layer of a classifier that has as many layers as there are stages."""
    inputs = 2 if index == 0 else WIDTH
    if index == stages - 1:
        return nn.Linear(inputs, 3)
    return nn.Sequential(nn.Linear(inputs, WIDTH), nn.Tanh())


dist.init_process_group("gloo")
rank, stages = dist.get_rank(), dist.get_world_size()
# All stages see the same batches. The first uses the inputs, and the last uses the labels.
torch.manual_seed(0)
loader, (x_test, y_test) = DataLoader(TensorDataset(*rings(9600)), batch_size=64), rings(1000)

module = build_stage(rank, stages)
optimizer = torch.optim.AdamW(module.parameters(), lr=0.02)
stage = PipelineStage(module, rank, stages, torch.device("cpu"))
schedule = Schedule1F1B(stage, MICROBATCHES, loss_fn=nn.functional.cross_entropy)

for x, y in loader:
    optimizer.zero_grad()
    inputs = [x] if stage.is_first else []
    schedule.step(*inputs, target=y if stage.is_last else None)
    optimizer.step()

modules = [None] * stages if rank == 0 else None
dist.gather_object(module, modules)
if rank == 0:
    model = nn.Sequential(*modules)
    OUTPUT.mkdir(parents=True, exist_ok=True)
    torch.save(model.state_dict(), OUTPUT / "model.pt")
    print(f"final accuracy: {(model(x_test).argmax(dim=1) == y_test).float().mean():.3f}")
dist.destroy_process_group()
