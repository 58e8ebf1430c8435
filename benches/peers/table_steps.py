"""Times the steps of a model that is a large embedding table and one linear layer.

    python table_steps.py sparse|ddp|table ROWS STEPS

`tables.py` starts it. "sparse" and "ddp" use `nn.Embedding(sparse=True)`, and "table" uses Windlass's module.
"""

import sys
import time

import torch
from torch import nn

import windlass.torch

DIM, BATCH, FEATURES, WARM_UP_STEPS = 16, 256, 8, 200


def main(way: str, rows: int, steps: int) -> None:
    """Prints the mean time of a step, after every row has been trained once."""
    torch.set_num_threads(1)
    table = windlass.torch.Embedding(rows, DIM) if way == "table" else nn.Embedding(rows, DIM, sparse=True)
    model: nn.Module = nn.Sequential(table, nn.Flatten(), nn.Linear(DIM * FEATURES, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if way == "ddp":
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    windlass.torch.join(model, optimizer)

    def train(ids: torch.Tensor) -> None:
        optimizer.zero_grad()
        # With a target of zero, the weights would decay into subnormal numbers, which are slow.
        (model(ids) - ids[:, :1] % 2).square().mean().backward()
        optimizer.step()

    for ids in torch.arange(rows).view(-1, FEATURES).split(10_000):
        train(ids)
    for count in WARM_UP_STEPS, steps:
        began = time.perf_counter()
        for _ in range(count):
            train(torch.randint(rows, (BATCH, FEATURES)))
    print(f"seconds per step: {(time.perf_counter() - began) / steps:.6f};", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
