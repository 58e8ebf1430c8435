"""A model with a frozen base, and workers that change that base in different rounds."""

import torch
from torch import nn

ROUNDS, WIDTH = 6, 512


class Model(nn.Module):
    def __init__(self, seed, width=WIDTH):
        super().__init__()
        torch.manual_seed(seed)
        self.base, self.head = nn.Linear(width, width).requires_grad_(False), nn.Linear(width, 2)
        self.register_buffer("mask", torch.ones(width, width).tril())

    def forward(self, x):
        return self.head(self.base(x).tanh() * self.mask[-2] / 8)


def loader(rank):
    examples = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(rank))
    return torch.utils.data.DataLoader(examples, 4)


def step(model, optimizer, x, rank, epoch):
    model.base.weight.requires_grad_(epoch >= 4 - rank)
    if (rank, epoch) in [(1, 1), (0, 3)]:
        model.base.bias.add_(0.1)
    if (rank, epoch) == (1, 4):
        model.mask[-2].mul_(0.9)
    optimizer.zero_grad()
    (model(x) - 1).square().mean().backward()
    optimizer.step()
