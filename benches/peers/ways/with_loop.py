"""A PyTorch loop. Its argument is `plain` for a script for one process, `join` or `ddp`."""

import sys

import torch
from network import Network
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from workload import BATCH, STEPS, WORKERS, examples, stamp

way, dataset = sys.argv[1], TensorDataset(torch.from_numpy(examples(WORKERS * STEPS)))
network = Network()
model: torch.nn.Module = network
optimizer, loader = network.optimizer(), DataLoader(dataset, BATCH, shuffle=True)
if way == "ddp":
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(dataset, BATCH, sampler=DistributedSampler(dataset))
elif way == "join":
    import windlass.torch

    loader = windlass.torch.join(model, optimizer, loader)
for (x,) in loader:
    optimizer.zero_grad()
    model(x)["loss"].backward()
    optimizer.step()
    stamp()
if way == "ddp":
    torch.distributed.destroy_process_group()
