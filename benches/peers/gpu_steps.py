"""An ordinary training script on random data, which times its steps. It knows nothing about Windlass.

    python gpu_steps.py gpt2|resnet50|layers STEPS DTYPE [nccl|gloo]

With a backend, it is a DDP script. `gpu.py` starts it.
"""

import json
import os
import sys
import time

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

WARM_UP_STEPS = 5
HAS_GPU = torch.cuda.is_available()

Batch = tuple[Tensor, Tensor]


class Block(nn.Module):
    """A layer of GPT-2."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm, self.norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        """Applies causal attention and the MLP."""
        q, k, v = self.qkv(self.attention_norm(x)).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.down(functional.gelu(self.up(self.norm(x))))


class Gpt(nn.Module):
    """GPT-2, with tied embeddings."""

    def __init__(self, words: int, width: int, layers: int) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(words, width), nn.Embedding(1024, width)
        self.blocks, self.norm = nn.Sequential(*(Block(width) for _ in range(layers))), nn.LayerNorm(width)
        nn.init.normal_(self.words.weight, std=0.02)

    def forward(self, x: Tensor) -> Tensor:
        """Returns the logits of the next words."""
        hidden = self.blocks(self.words(x) + self.places.weight[: x.shape[1]])
        return self.norm(hidden) @ self.words.weight.T


class Residual(nn.Linear):
    """A square layer that adds a small correction to its input."""

    def forward(self, input: Tensor) -> Tensor:
        """Applies it."""
        return input + 0.1 * super().forward(input)


def workload(name: str, dtype: torch.dtype) -> tuple[nn.Module, Batch, Batch]:
    """Returns a model with a usual batch and a tiny one. Without a GPU, GPT-2 and the batches are smaller."""
    if name == "gpt2":
        words, width, layers, usual = (50304, 768, 12, (16, 1024)) if HAS_GPU else (512, 128, 2, (4, 32))
        first, second = ((torch.randint(words, s), torch.randint(words, s)) for s in (usual, (1, 16)))
        return Gpt(words, width, layers), first, second
    if name == "resnet50":
        import torchvision

        shapes = (128, 3, 224, 224) if HAS_GPU else (4, 3, 64, 64), (2, 3, 32, 32)
        images = [torch.randn(shape).to(dtype, memory_format=torch.channels_last) for shape in shapes]
        first, second = ((x, torch.randint(1000, (len(x),))) for x in images)
        return torchvision.models.resnet50().to(memory_format=torch.channels_last), first, second
    first, second = ((torch.randn(rows, 64).to(dtype), torch.randint(64, (rows,))) for rows in (32, 2))
    return nn.Sequential(*(Residual(64, 64) for _ in range(240))), first, second


def now() -> tuple[float, float]:
    """Returns the time and this thread's CPU time, in milliseconds, once the GPU is idle."""
    cpu = time.thread_time()
    if HAS_GPU:
        torch.cuda.synchronize()
    return 1000 * time.perf_counter(), 1000 * cpu


def main(name: str, steps: int, dtype: torch.dtype, backend: str | None) -> None:
    """Prints the mean times of a step with each batch."""
    if backend is not None:
        # NCCL then lets ranks share a GPU, and connects them by TCP, as it does between nodes.
        os.environ["NCCL_HOSTID"] = f"host{os.environ['RANK']}"
        torch.distributed.init_process_group(backend)
    torch.manual_seed(0)
    with torch.device(device := "cuda" if HAS_GPU else "cpu"):
        model, usual, tiny = workload(name, dtype)
    optimizer = torch.optim.AdamW(model.to(dtype).parameters(), lr=1e-4, fused=True)
    if backend is not None:
        model = nn.parallel.DistributedDataParallel(model)
    # The loader only counts the steps.
    numbers = TensorDataset(torch.arange(int(os.environ["WORKERS"]) * (WARM_UP_STEPS + steps + 1)))
    loader = DataLoader(numbers, sampler=None if backend is None else DistributedSampler(numbers))
    result = {}
    for size, (inputs, targets) in ("usual", usual), ("tiny", tiny):
        times = []
        for step, _ in enumerate(loader):
            if step in (WARM_UP_STEPS, WARM_UP_STEPS + steps):
                times.append(now())
            optimizer.zero_grad()
            with torch.autocast(device, torch.bfloat16, enabled=HAS_GPU):
                loss = functional.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())
            loss.backward()
            optimizer.step()
        (began, cpu_began), (ended, cpu_ended) = times
        result |= {f"{size}_ms": (ended - began) / steps, f"{size}_cpu_ms": (cpu_ended - cpu_began) / steps}
    # One write keeps the lines of the processes apart.
    print(f"RESULT {json.dumps(result)}\n", end="", flush=True)
    if backend is not None:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), getattr(torch, sys.argv[3]), next(iter(sys.argv[4:]), None))
