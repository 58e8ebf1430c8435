"""A federated client, which takes two steps of SGD in each round."""

import functools
from collections.abc import Sequence
from typing import Any

import torch
from network import Network
from numpy.typing import NDArray
from workload import BATCH, examples, stamp

EXAMPLES = 2 * BATCH
Arrays = Sequence[NDArray[Any]]
network = functools.cache(Network)


def parameters() -> list[NDArray[Any]]:
    """Returns the parameters of this process's model."""
    return [parameter.detach().numpy() for parameter in network().parameters()]


def train(initial: Arrays, client: int) -> Arrays:
    """Returns a client's parameters after a round."""
    for target, values in zip(parameters(), initial, strict=True):
        target[...] = values
    optimizer = torch.optim.SGD(network().parameters(), lr=0.01)
    for x in torch.from_numpy(examples(2, seed=client)).split(BATCH):
        optimizer.zero_grad()
        network()(x)["loss"].backward()
        optimizer.step()
    stamp(client)
    return parameters()
