"""One training as a `join` script, a plain script or a DDP script, which records its own progress."""

import argparse
import json
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import windlass.torch

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=["join", "plain", "ddp", "ddp-slices"])
parser.add_argument("output", type=Path)
parser.add_argument("--pause", type=float, default=0)
parser.add_argument("--width", type=int, default=10_000)
parser.add_argument("--epochs", type=int, default=3)
args = parser.parse_args()

if is_ddp := args.kind.startswith("ddp"):
    torch.distributed.init_process_group("gloo")
rank, size = windlass.rank(), windlass.world_size()
torch.manual_seed(0)
x = torch.randn(48, 4)
y = x.sum(1, keepdim=True)
model = network = nn.Sequential(nn.Linear(4, args.width), nn.Tanh(), nn.Linear(args.width, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1 / args.width)
data = TensorDataset(x, y)
loader = DataLoader(data, 6, sampler=DistributedSampler(data) if is_ddp else None)
if is_ddp:
    model = nn.parallel.DistributedDataParallel(network)
if args.kind == "join":
    loader = windlass.torch.join(model, optimizer, loader)
if args.kind == "ddp-slices":
    loader = list(zip(x[rank::size].split(6), y[rank::size].split(6), strict=True))

record, examples = {"epochs": []}, 0
for _ in range(args.epochs):
    for inputs, targets in loader:
        if not examples:
            # The last worker takes longer to load its first batch.
            time.sleep(0.7 * (rank == size - 1))
            record["ready"] = time.time()
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        record.setdefault("stepped", time.time())
        examples += len(inputs)
        time.sleep(args.pause)
    with torch.no_grad():
        loss = nn.functional.mse_loss(network(x), y).item()
    record["epochs"].append({"examples": examples, "loss": loss, "time": time.time()})
    windlass.log(val_loss=loss)
(args.output / f"{rank}.json").write_text(json.dumps(record))
