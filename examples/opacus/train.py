"""Trains a classifier with differential privacy, using Opacus.

    python examples/opacus/train.py
    windlass train --workers 2 --mode fedavg -- python examples/opacus/train.py

Each worker samples its batches from a fixed partition of the data, and adds noise of its own. The same script
can be a site of a study. It sets no seed, because anyone who knew the seed could subtract the noise.
"""

import opacus
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import windlass.torch

FEATURES, CLASSES = 20, 3


def make_data(count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns points around one center per class, and their classes."""
    centers = torch.randn(CLASSES, FEATURES, generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(CLASSES, (count,), generator=generator)
    return centers[labels] + torch.randn(count, FEATURES, generator=generator), labels


model = nn.Sequential(nn.Linear(FEATURES, 32), nn.Tanh(), nn.Linear(32, CLASSES))
engine = opacus.PrivacyEngine(accountant="rdp")
model, optimizer, loader = engine.make_private(
    module=model,
    optimizer=torch.optim.SGD(model.parameters(), lr=0.5),
    data_loader=DataLoader(TensorDataset(*make_data(8000, seed=1)), batch_size=200),
    noise_multiplier=1.1,
    max_grad_norm=1.0,
)
test_inputs, test_labels = make_data(1000, seed=2)


@torch.no_grad()
def accuracy(model: nn.Module) -> float:
    """Returns the accuracy on the test data, which the guarantee does not cover."""
    return float((model(test_inputs).argmax(dim=1) == test_labels).float().mean())


loader = windlass.torch.join(model, optimizer, loader, evaluate=accuracy)

for _ in windlass.epochs(3):
    for inputs, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()

if windlass.torch.finish(model):
    # This holds for the examples of this worker, and includes the steps before any restart.
    print(f"epsilon: {engine.get_epsilon(delta=1e-5):.2f}")
    print(f"final accuracy: {accuracy(model):.4f}")
