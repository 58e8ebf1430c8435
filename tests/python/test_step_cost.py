"""The work in Python that Windlass adds to a step does not grow with the number of tensors."""

import gpus
import pytest

pytestmark = gpus.marks

# Counts the lines of Windlass that run in steps 14 to 17, which include a check for drift.
COUNTING = """
import os, sys, torch, windlass.torch
from torch import nn
from torch.nn.modules import module as modules
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from windlass._strategies.local_state import LocalState

LocalState.is_snapshot_due = False
# The hooks then run on this thread.
torch.autograd.set_multithreading_enabled(False)
layers, wrapping, package, lines = int(sys.argv[1]), sys.argv[2], windlass.__path__[0], []

def trace(frame, event, _):
    if frame.f_code.co_filename.startswith(package):
        lines.append((frame.f_code.co_filename, frame.f_lineno))
        return trace

if wrapping in ("ddp", "fsdp"):
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.distributed.init_process_group("nccl")
torch.manual_seed(0)
small = (nn.Linear(8, 8) for _ in range(layers))
model = nn.Sequential(nn.Linear(8, 40_000), nn.Linear(40_000, 8), *small).cuda()
if wrapping == "fsdp":
    from torch.distributed.fsdp import fully_shard
    fully_shard(model)
if wrapping == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 1e-6)
windlass.torch.join(model, optimizer, share=wrapping if wrapping == "gradients" else "auto")
for step in windlass.steps(18):
    sys.settrace(trace if 13 <= step < 17 else None)
    optimizer.zero_grad()
    model(torch.ones(2, 8, device="cuda")).square().mean().backward()
    optimizer.step()
assert not (_global_optimizer_pre_hooks or _global_optimizer_post_hooks or modules._has_any_global_hook())
if windlass.torch.finish(model):
    import collections, json
    json.dump([len(lines), collections.Counter(lines).most_common(3)], open(f"{layers}.json", "w"))
"""
FEW, MANY = 2, 52


@gpus.emulated_only
@pytest.mark.parametrize(
    ("flags", "wrapping"),
    [
        ("--workers 2", ""),
        pytest.param(
            "--workers 1 --mode async --overlap --push-codec int8", "gradients", marks=pytest.mark.slow
        ),
        ("--workers 1 --nproc-per-worker 2", "fsdp"),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in [
                ("--workers 2 --mode async", ""),
                ("--workers 2 --mode diloco --sync-every 2", ""),
                ("--workers 2 --mode fedavg --sync-every 2", ""),
                ("--workers 1 --mode async --in-flight 2", ""),
                ("--workers 1 --mode async --in-flight 2", "gradients"),
                ("--workers 1 --mode async", "gradients"),
                ("--workers 1 --nproc-per-worker 2", "ddp"),
                ("--workers 1 --nproc-per-worker 2 --mode async", "fsdp"),
            ]
        ),
    ],
)
def test_a_hundred_more_tensors_run_no_more_lines(workspace, flags, wrapping):
    script = gpus.write(workspace, COUNTING)
    for layers in FEW, MANY:
        command = f"windlass train --run-dir {layers} --checkpoint-every never {flags} --".split()
        workspace.run(*command, *script, str(layers), wrapping, env=gpus.environment(2))
    (few, _), (many, most_common) = workspace.json(f"{FEW}.json"), workspace.json(f"{MANY}.json")
    assert few > 100 and many < few + 2 * (MANY - FEW), most_common
