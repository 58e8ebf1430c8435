"""The regression problem that the cases train. It is smooth, so rounding errors do not grow."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import windlass

# The examples in one step, summed over all workers. Two and three workers both divide it.
JOINED_BATCH = 12


def batch_size():
    return JOINED_BATCH // windlass.world_size()


def dataset(examples=48, seed=0):
    generator = torch.Generator(torch.get_default_device()).manual_seed(seed)
    x = torch.randn(examples, 5, generator=generator)
    noise = torch.randn(examples, 1, generator=generator)
    return TensorDataset(x, x[:, :1] - x[:, 1:2].tanh() + 0.3 * noise)


def batches(data=None, **options):
    return DataLoader(dataset() if data is None else data, batch_size=batch_size(), **options)


def network(seed=0, inputs=5):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(inputs, 7), nn.Tanh(), nn.Linear(7, 1))


def adam(model, lr=0.02):
    # With the default epsilon, Adam amplifies the rounding error of a gradient that is close to 0.
    return torch.optim.Adam(model.parameters(), lr=lr, eps=1e-4)


def sgd(model, lr=0.05):
    return torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)


def loss(model, x, y):
    return nn.functional.mse_loss(model(x), y)


def train(model, optimizer, loader, epochs=1):
    for _ in range(epochs):
        for x, y in loader:
            optimizer.zero_grad()
            loss(model, x, y).backward()
            optimizer.step()


@torch.no_grad()
def validation_loss(model):
    return loss(model, *dataset(31, seed=1).tensors).item()


@torch.no_grad()
def distributed_validation_loss(model):
    """Equals `validation_loss`, but each worker evaluates only a part of the examples."""
    x, y = dataset(31, seed=1)[windlass.rank() :: windlass.world_size()]
    return windlass.mean(loss(model, x, y).item(), weight=len(x))


def cases(module):
    """The cases that a module defines, by name."""
    return {name[5:]: function for name, function in vars(module).items() if name.startswith("case_")}
