"""Times the steps of a model that has many parameters and almost no computation, as on a fast GPU.

    python timed_steps.py ddp|average|gradients MILLIONS STEPS

`sizes.py` starts it, as a rank of DDP or as a worker of Windlass with that `share=`.
"""

import os
import statistics
import sys
import time
from typing import Any

import torch
from torch import nn

WARM_UP_STEPS = 2
WIDTH = 1000


class Residual(nn.Linear):
    """A layer with a million parameters."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Adds a small correction to the input."""
        return input + 0.1 * super().forward(input).tanh()


def main(way: Any, millions: int, steps: int) -> None:
    """Prints the median time of a step."""
    torch.set_num_threads(1)
    model: nn.Module = nn.Sequential(*(Residual(WIDTH, WIDTH) for _ in range(millions)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    if way == "ddp":
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    else:
        import windlass.torch

        windlass.torch.join(model, optimizer, share=way)
    seconds = []
    for _ in range(WARM_UP_STEPS + steps):
        began = time.perf_counter()
        optimizer.zero_grad()
        model(torch.randn(2, WIDTH)).square().mean().backward()
        optimizer.step()
        seconds.append(time.perf_counter() - began)
    print(f"seconds per step: {statistics.median(seconds[WARM_UP_STEPS:])}", flush=True)
    if way == "ddp":
        # On a lossy link, gloo can hang while it shuts down.
        torch.distributed.barrier()
        os._exit(0)
    else:
        windlass.torch.finish(model)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
