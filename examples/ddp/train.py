"""An ordinary DistributedDataParallel script that saves a checkpoint after every epoch.

The script does not import Windlass. Only the launch command differs:

    torchrun --nproc-per-node 2 examples/ddp/train.py
    windlass train --workers 2 -- python -m windlass examples/ddp/train.py
    windlass train --workers 2 --mode diloco --sync-every 10 -- python -m windlass examples/ddp/train.py
    windlass train --workers 2 --mode fedavg -- python -m windlass examples/ddp/train.py
    windlass train --workers 2 --mode async -- python -m windlass examples/ddp/train.py

It continues from out/ddp/checkpoint.pt if that file exists, and deletes it after the last epoch.
"""

from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

OUTPUT = Path("out/ddp")
CHECKPOINT = OUTPUT / "checkpoint.pt"
EPOCHS = 8


def rings(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns noisy points on three concentric rings, and the ring of each."""
    labels, angles = torch.randint(3, (count,)), torch.rand(count) * 2 * torch.pi
    radii = labels + 1 + 0.1 * torch.randn(count)
    return torch.stack([radii * angles.cos(), radii * angles.sin()], dim=1), labels


dist.init_process_group("gloo")
torch.manual_seed(0)
dataset, (x_test, y_test) = TensorDataset(*rings(3200)), rings(1000)
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=32, sampler=sampler)

network = nn.Sequential(nn.Linear(2, 64), nn.Tanh(), nn.Linear(64, 3))
optimizer = torch.optim.SGD(network.parameters(), lr=0.05, momentum=0.9)
first_epoch = 0
if CHECKPOINT.exists():
    checkpoint = torch.load(CHECKPOINT, weights_only=True)
    network.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    first_epoch = checkpoint["epochs"]
model = DistributedDataParallel(network)
OUTPUT.mkdir(parents=True, exist_ok=True)

for epoch in range(first_epoch, EPOCHS):
    sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    if dist.get_rank() == 0:
        checkpoint = {"model": network.state_dict(), "optimizer": optimizer.state_dict(), "epochs": epoch + 1}
        # Renaming is atomic, so a crash cannot leave half a checkpoint.
        torch.save(checkpoint, OUTPUT / "partial.pt")
        (OUTPUT / "partial.pt").replace(CHECKPOINT)

if dist.get_rank() == 0:
    torch.save(network.state_dict(), OUTPUT / "model.pt")
    CHECKPOINT.unlink()
    print(f"final accuracy: {(network(x_test).argmax(dim=1) == y_test).float().mean():.3f}")
dist.destroy_process_group()
