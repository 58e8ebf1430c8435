"""Data-parallel training of a PyTorch classifier on generated data (three interleaved spirals).

Run it as a single process, on two workers, or once per mode to compare the modes:

    python examples/pytorch/train.py
    windlass train --workers 2 -- python examples/pytorch/train.py
    windlass compare --modes sync,async,fedavg --workers 2 --target 0.95 -- python examples/pytorch/train.py
"""

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import windlass.torch

parser = argparse.ArgumentParser(description="Train a classifier on three spirals.")
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--lr", type=float, default=0.003)
args = parser.parse_args()


def spirals(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns noisy points on three spirals, and the spiral that each point belongs to."""
    labels, radius = torch.randint(3, (count,)), 0.2 + 1.8 * torch.rand(count)
    angle = 3 * radius + labels * 2 * torch.pi / 3 + 0.4 * torch.randn(count)
    return torch.stack([radius * angle.cos(), radius * angle.sin()], dim=1), labels


# Every worker runs this whole script. The seed gives all of them the same dataset.
torch.manual_seed(0)
loader = DataLoader(TensorDataset(*spirals(6400)), batch_size=64, shuffle=True)
x_test, y_test = spirals(2000)

model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 3))
optimizer = torch.optim.Adam(model.parameters(), lr=args.lr)


@torch.no_grad()
def evaluate(model: nn.Module) -> dict[str, float]:
    logits = model(x_test)
    return {
        "accuracy": (logits.argmax(dim=1) == y_test).float().mean().item(),
        "loss": nn.functional.cross_entropy(logits, y_test).item(),
    }


# After join(), the loader yields this worker's batches, and the loop trains together with the other workers.
# A separate process calls evaluate() during training.
loader = windlass.torch.join(model, optimizer, loader, evaluate=evaluate)

# Unlike range(), this continues from the checkpoint after a restart.
for _ in windlass.epochs(args.epochs):
    for x, y in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()

# finish() loads the final parameters on every worker and returns True on rank 0.
if windlass.torch.finish(model):
    print(f"final accuracy: {evaluate(model)['accuracy']:.3f}")
