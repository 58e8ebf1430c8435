"""A classifier with a plain loop. Each worker has 10 batches in an epoch. The data uses no random generator."""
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
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
loader = windlass.torch.join(model, optimizer, DataLoader(TensorDataset(x, y), batch_size=16))
for epoch in range(5):
    for inputs, labels in loader:
        time.sleep(float(os.environ.get("PAUSE", 0)))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
if windlass.torch.finish(model):
    print(f"accuracy {(model(x).argmax(1) == y).float().mean():.3f}")
