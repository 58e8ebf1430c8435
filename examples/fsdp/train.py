"""FSDP2 shards a transformer's parameters, gradients and optimizer state across the workers.

The model learns to sort digits. The script does not import Windlass. Only the launch command differs:

    torchrun --nproc-per-node 2 examples/fsdp/train.py
    windlass train --workers 2 -- python -m windlass examples/fsdp/train.py
"""

from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

OUTPUT = Path("out/fsdp")
DIGITS, LENGTH, WIDTH = 10, 5, 32


class Sorter(nn.Module):
    """Predicts the digit at each position of the sorted sequence."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(DIGITS, WIDTH)
        self.position = nn.Parameter(torch.randn(LENGTH, WIDTH))
        self.layers = nn.Sequential(
            *(nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, dropout=0, batch_first=True) for _ in range(2))
        )
        self.head = nn.Linear(WIDTH, DIGITS)

    def forward(self, digits: torch.Tensor) -> torch.Tensor:
        return self.head(self.layers(self.embedding(digits) + self.position))


def sequences(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns random sequences of digits, and the same sequences sorted."""
    digits = torch.randint(DIGITS, (count, LENGTH))
    return digits, digits.sort(dim=1).values


dist.init_process_group("gloo")
torch.manual_seed(0)
dataset, (x_test, y_test) = TensorDataset(*sequences(9600)), sequences(1000)
loader = DataLoader(dataset, batch_size=32, sampler=DistributedSampler(dataset))

model, mesh = Sorter(), init_device_mesh("cpu", (dist.get_world_size(),))
# A worker holds the whole parameters of only one layer at a time.
for layer in model.layers:
    fully_shard(layer, mesh=mesh)
fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)

for x, y in loader:
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x).flatten(0, 1), y.flatten()).backward()
    optimizer.step()

# Both of these gather parameters, so every rank must take part.
weights = {name: tensor.full_tensor() for name, tensor in model.state_dict().items()}
with torch.no_grad():
    accuracy = (model(x_test).argmax(dim=2) == y_test).float().mean()
if dist.get_rank() == 0:
    OUTPUT.mkdir(parents=True, exist_ok=True)
    torch.save(weights, OUTPUT / "model.pt")
    print(f"final accuracy: {accuracy:.3f}")
dist.destroy_process_group()
