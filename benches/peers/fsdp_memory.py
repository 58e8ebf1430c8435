"""Measures the peak memory of FSDP2 workers under torchrun with gloo, and under Windlass.

    python benches/peers/fsdp_memory.py

Four workers take three AdamW steps on a transformer with the 124 million parameters of GPT-2. Requires Linux.
"""

import os
import re
import resource
import subprocess
import sys
import tempfile
import time

WORKERS, STEPS = 4, 3
TOKENS, POSITIONS, WIDTH, LAYERS, LENGTH = 50257, 1024, 768, 12, 64


def train() -> None:
    """Trains as one rank, and prints its peak resident memory."""
    import torch
    import torch.distributed as dist
    from torch import nn
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    class Gpt(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.tokens, self.positions = nn.Embedding(TOKENS, WIDTH), nn.Embedding(POSITIONS, WIDTH)
            options = {"dropout": 0, "batch_first": True, "norm_first": True}
            layers = (nn.TransformerEncoderLayer(WIDTH, 12, 4 * WIDTH, **options) for _ in range(LAYERS))
            self.layers, self.norm = nn.Sequential(*layers), nn.LayerNorm(WIDTH)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            hidden = self.layers(self.tokens(x) + self.positions.weight[:LENGTH])
            return self.norm(hidden) @ self.tokens.weight.T

    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    # On the meta device, no rank ever allocates the whole model, which would hide any difference.
    with torch.device("meta"):
        model, mesh = Gpt(), init_device_mesh("cpu", (WORKERS,))
    for module in *model.layers, model:
        fully_shard(module, mesh=mesh)
    model.to_empty(device="cpu")
    for parameter in model.parameters():
        parameter.detach().to_local().normal_(std=0.02)
    optimizer = torch.optim.AdamW(model.parameters())
    began = time.perf_counter()
    for _ in range(STEPS):
        x = torch.randint(TOKENS, (1, LENGTH + 1))
        loss = nn.functional.cross_entropy(model(x[:, :-1])[0], x[0, 1:])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    seconds, peaks = (time.perf_counter() - began) / STEPS, [None] * WORKERS
    dist.all_gather_object(peaks, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6)
    if dist.get_rank() == 0:
        size = sum(parameter.numel() for parameter in model.parameters())
        print(f"result: {max(peaks):.0f} MB, {seconds:.1f} s per step, loss {loss:.6f}, {size:,} parameters")
    dist.destroy_process_group()


def measure(name: str, *launcher: str) -> float:
    """Returns the highest peak of any worker, in megabytes."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [*launcher, os.path.abspath(__file__), "train"]
    with tempfile.TemporaryDirectory() as directory:
        done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    if (result := re.search(r"^result: ((\d+) MB.*)", done.stdout, re.MULTILINE)) is None:
        sys.exit(done.stderr)
    print(f"{name}: {result[1]}", flush=True)
    return float(result[2])


def main() -> None:
    """Runs both launchers, and prints the ratio."""
    torchrun = f"-m torch.distributed.run --nproc-per-node {WORKERS} --master-addr 127.0.0.1"
    gloo = measure("gloo", sys.executable, *torchrun.split())
    ours = measure(
        "windlass", *f"windlass train --workers {WORKERS} --".split(), sys.executable, "-m", "windlass"
    )
    print(f"ratio: {ours / gloo:.2f}")


if __name__ == "__main__":
    train() if sys.argv[1:] == ["train"] else main()
