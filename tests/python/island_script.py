"""Trains with DDP or FSDP2 in workers of several GPUs, and records each process's batches.

Usage: island_script.py (ddp | fsdp) [kill] [evaluate] [validate]
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

# The last batches of an epoch differ in size, and some processes have none.
EXAMPLES, BATCH_SIZE, EPOCHS, NORM_MAX = 53, 4, 3, 0.5


def build():
    """Returns the model, the inputs and the targets."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(6, 7, bias=False), nn.BatchNorm1d(7, eps=0.01), nn.Tanh(), nn.Linear(7, 3)
    )
    return model, torch.randn(EXAMPLES, 6), torch.randn(EXAMPLES, 3)


def optimizer_for(model):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def wrap(model, kind):
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    fully_shard(model[0])
    return fully_shard(model)


def main(kind, *options):
    import faults

    import windlass.torch

    torch.cuda.set_device(process := int(os.environ["LOCAL_RANK"]))
    name = f"{windlass.rank()}-{process}"
    dist.init_process_group("nccl")
    plain, x, y = (value.cuda() for value in build())
    model = wrap(plain, kind)
    optimizer, scheduler = optimizer_for(model)
    sampler = DistributedSampler(data := TensorDataset(torch.arange(EXAMPLES)))

    def metrics(model):
        return {"loss": nn.functional.mse_loss(model(x), y).item()}

    functions = {"evaluate": metrics, "validate": lambda model: (metrics(model), EXAMPLES)}
    loader = DataLoader(data, BATCH_SIZE, sampler=sampler)
    loader = windlass.torch.join(
        model, optimizer, loader, **{k: functions[k] for k in functions.keys() & options}
    )
    own = {"sum": 0, "steps": torch.zeros_like(plain[0].weight)}
    for epoch in windlass.epochs(EPOCHS, state=[own]):
        sampler.set_epoch(epoch)
        for batch, (ids,) in enumerate(loader):
            optimizer.zero_grad(set_to_none=batch % 2 == 0)
            nn.functional.mse_loss(model(x[ids]), y[ids]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), NORM_MAX)
            optimizer.step()
            scheduler.step()
            own["sum"] += int(ids.sum())
            own["steps"] += 1
            draws = [torch.rand(()).item(), torch.rand((), device="cuda").item()]
            with Path(f"batches-{name}.jsonl").open("a") as file:
                print(json.dumps([epoch, batch, ids.tolist(), draws]), file=file)
            if "kill" in options and (name, epoch, batch) == ("1-1", 2, 1):
                while not any(Path("run/checkpoints").glob("checkpoint-*[1-9]")):
                    time.sleep(0.05)
                faults.kill_once("follower")
    result = {"saves": windlass.torch.finish(model), "length": len(loader), "sum": own["sum"]}
    assert (own["steps"] == EPOCHS * len(loader)).all()
    result["mean"] = windlass.mean(2 * windlass.rank() + process, weight=1 + process)
    tensors = {k: t.full_tensor() if hasattr(t, "placements") else t for k, t in plain.state_dict().items()}
    torch.save(result | {"model": {key: t.cpu() for key, t in tensors.items()}}, f"result-{name}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
