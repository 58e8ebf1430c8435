"""A classifier with two optimizers that share a backward pass. Each worker has 10 batches in an epoch."""
import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import windlass.torch

torch.manual_seed(0)
x = torch.sin(torch.arange(320 * 4).reshape(320, 4) ** 2 * 0.37)
y = (x[:, 0] + x[:, 1] > 0).long()
model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))
optimizers = [
    torch.optim.SGD(model[0].parameters(), lr=0.05, momentum=0.9),
    torch.optim.AdamW(model[2].parameters(), lr=0.02),
]
loader = windlass.torch.join(model, optimizers, DataLoader(TensorDataset(x, y), batch_size=16))
for epoch in windlass.epochs(5):
    for inputs, labels in loader:
        time.sleep(float(os.environ.get("PAUSE", 0)))
        model.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        for optimizer in optimizers:
            optimizer.step()
if windlass.torch.finish(model):
    print(f"accuracy {(model(x).argmax(1) == y).float().mean():.3f}")
