"""Uses what PyTorch builds on a process group, and saves this rank's results. It runs under any launcher.

feature_cases.py OUTPUT DEVICE_TYPE
"""

import os
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.distributed.nn
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

OUTPUT, DEVICE = sys.argv[1:]
RANK = int(os.environ["RANK"])


def build():
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 16), nn.BatchNorm1d(16)).to(DEVICE)


def sharded():
    model, mesh = build(), init_device_mesh(DEVICE, (2,))
    for module in model[0], model[2], model:
        fully_shard(module, mesh=mesh)
    return model


def train(model, batch=lambda: torch.randn(6, 8), compile_step=lambda step: step):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    @compile_step
    def step(x):
        optimizer.zero_grad()
        model(x).sin().mean().backward()
        optimizer.step()

    for _ in range(4):
        step(batch().to(DEVICE))
    return list(model.state_dict().values())


def compile_around_ddp():
    return train(torch.compile(DistributedDataParallel(build()), backend="eager"))


def compiled_step():
    return train(DistributedDataParallel(build()), compile_step=torch.compile(backend="eager"))


def compiled_collective():
    @torch.compile(backend="eager", fullgraph=True)
    def total(x):
        dist.all_reduce(doubled := 2 * x)
        return doubled + 1

    return [total(torch.randn(3).to(DEVICE))]


def hook_with_a_callback():
    model = DistributedDataParallel(build())
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return train(model)


def hook_that_waits_in_its_callback():
    model = DistributedDataParallel(build())
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return train(model)


def uneven_inputs():
    model = DistributedDataParallel(build())
    with model.join(divide_by_initial_world_size=False):
        for _ in range(1 + RANK):
            train(model)
    return list(model.parameters())


def fsdp_from_rank_0_and_a_checkpoint():
    model, restored = sharded(), sharded().state_dict()
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    set_model_state_dict(model, {} if RANK else build().cpu().state_dict(), options=options)
    train(model)
    dcp.async_save(
        model.state_dict(), checkpoint_id=OUTPUT, process_group=dist.new_group(backend="gloo")
    ).result()
    dcp.load(restored, checkpoint_id=OUTPUT)
    return [restored[name].full_tensor() for name, _ in model.named_parameters()]


def collectives_with_gradients():
    x, rows = torch.randn(3, 2).to(DEVICE).requires_grad_(), [[1, 2], [0, 3]]
    received = [sent[RANK] for sent in rows]
    routed = dist.nn.all_to_all_single(x.new_empty(sum(received), 2), x, received, rows[RANK])
    (torch.cat([routed, *dist.nn.all_gather(x)]) + RANK).square().sum().backward()
    return [routed, x.grad]


def sparse_gradients():
    model = DistributedDataParallel(nn.Embedding(9, 2, sparse=True))
    return train(model, lambda: torch.randint(9, (2 + 5 * RANK,)))


CASES = [
    compile_around_ddp,
    compiled_step,
    compiled_collective,
    hook_with_a_callback,
    hook_that_waits_in_its_callback,
    uneven_inputs,
    fsdp_from_rank_0_and_a_checkpoint,
    collectives_with_gradients,
    *([sparse_gradients] if DEVICE == "cpu" else []),
]

if DEVICE == "cuda":
    torch.cuda.set_device(RANK)
dist.init_process_group("gloo" if DEVICE == "cpu" else "nccl")
results = {}
for case in CASES:
    torch.manual_seed(RANK)
    results[case.__name__] = [tensor.detach().cpu() for tensor in case()]
torch.save(results, f"{OUTPUT}-{RANK}.pt")
