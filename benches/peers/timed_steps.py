"""Times the steps of a model that has many parameters and almost no computation, as on a fast GPU.

    python timed_steps.py ddp|average|gradients LAYERS STEPS [OPTION]...

`sizes.py` starts it, as a rank of DDP or as a worker of Windlass with that `share=`.
"""

import argparse
import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

WARM_UP_STEPS = 2


class Residual(nn.Linear):
    """A square layer, which waits as if a GPU were computing it."""

    def __init__(self, width: int, device_s: float) -> None:
        super().__init__(width, width)
        self.device_s = device_s

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Adds a small correction to the input."""
        output = super().forward(input)
        if self.device_s:
            time.sleep(self.device_s / 3)
            output.register_hook(lambda _: time.sleep(2 * self.device_s / 3))
        return input + 0.1 * output.tanh()


def thread_times_ms() -> dict[str, float]:
    """The CPU time of each thread of all visible processes, by its name and id."""
    times = {}
    for task in Path("/proc").glob("[0-9]*/task/*"):
        try:
            name, nanoseconds = (
                (task / "comm").read_text().strip(),
                (task / "schedstat").read_text().split()[0],
            )
        except OSError:
            continue  # The thread has exited.
        times[f"{name}:{task.name}"] = int(nanoseconds) / 1e6
    return times


def main(way: Any, layers: int, steps: int, device_ms: float, clips: bool, width: int, dtype: str) -> None:
    """Prints the median time of a step, and the mean CPU time of each thread."""
    torch.set_num_threads(1)
    torch.set_default_dtype(getattr(torch, dtype))
    model: nn.Module = nn.Sequential(*(Residual(width, device_ms / 1000 / layers) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    if way == "ddp":
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    else:
        import windlass.torch

        windlass.torch.join(model, optimizer, share=way)
    seconds = []
    for step in range(WARM_UP_STEPS + steps):
        if step == WARM_UP_STEPS:
            before = thread_times_ms()
        began = time.perf_counter()
        optimizer.zero_grad()
        model(torch.randn(2, width)).square().mean().backward()
        if clips:
            nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
        seconds.append(time.perf_counter() - began)
    used = {name: (ms - before.get(name, 0)) / steps for name, ms in thread_times_ms().items()}
    print(f"CPU ms per step: {json.dumps(used)}\n", end="", flush=True)
    print(f"seconds per step: {statistics.median(seconds[WARM_UP_STEPS:])}", flush=True)
    if way != "ddp":
        windlass.torch.finish(model)
    elif "windlass" not in sys.modules:
        # On a lossy link, gloo can hang while it shuts down.
        torch.distributed.barrier()
        os._exit(0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("way")
    parser.add_argument("layers", type=int)
    parser.add_argument("steps", type=int)
    parser.add_argument("--device-ms", type=float, default=0)
    parser.add_argument("--clips", action="store_true")
    parser.add_argument("--width", type=int, default=1000, help="the default gives a million parameters")
    parser.add_argument("--dtype", default="float32")
    main(**vars(parser.parse_args()))
