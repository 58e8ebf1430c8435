"""A CUDA graph is rejected if it captures work that has to be synchronized with the other workers."""

import textwrap

import gpus
import pytest

pytestmark = gpus.marks

PRELUDE = """
import torch, torch.distributed as dist, windlass.torch
# A capture requires that the earlier steps have not run on the default stream.
torch.cuda.set_stream(torch.cuda.Stream())
model, x = torch.nn.Linear(2, 1).cuda(), torch.full((1, 2), 1.0 + windlass.rank()).cuda()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

def backward():
    optimizer.zero_grad()
    model(x).sum().backward()

def step():
    backward()
    optimizer.step()

def capture(work):
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph(), stream=torch.cuda.current_stream()):
        work()
    return graph
"""
JOIN = "windlass.torch.join(model, optimizer); step()"
# DDP times its first ten steps, which a capture does not allow.
GROUP = """dist.init_process_group("nccl"); model = torch.nn.parallel.DistributedDataParallel(model)
[step() for _ in range(12)]"""


def train(workspace, source, flags, code=0):
    python, script = gpus.write(workspace, PRELUDE + textwrap.dedent(source))
    runner = [] if "join(" in source else ["-m", "windlass"]
    command = ["windlass", "train", "--workers", 2, *flags.split(), "--", python, *runner, script]
    return workspace.run(*command, env=gpus.environment(1), code=code)


@pytest.mark.parametrize(
    ("source", "flags", "captured"),
    [
        (f"{JOIN}; capture(step)", "--mode fedavg --sync-every 16", "optimizer.step()"),
        pytest.param(
            f"{JOIN}; capture(backward)", "", "a backward() that has to average", marks=pytest.mark.slow
        ),
        (f"{JOIN}; backward(); capture(optimizer.step)", "", "optimizer.step()"),
        pytest.param(
            "step(); graph = capture(step); windlass.torch.join(model, optimizer)",
            "",
            "optimizer.step()",
            marks=pytest.mark.slow,
        ),
        (
            "windlass.torch.join(model, optimizer, share='gradients'); step(); capture(step)",
            "--mode async",
            "optimizer.step()",
        ),
        ("step(); capture(step)", "--mode async", "optimizer.step()"),
        (f"{GROUP}; capture(step)", "--mode diloco", "backward() in a script"),
        (f"{GROUP}; backward(); capture(optimizer.step)", "", "optimizer.step()"),
        (f"{GROUP}; capture(lambda: dist.all_reduce(x))", "", "all_reduce(SUM)"),
    ],
)
def test_a_graph_whose_replays_would_be_lost_is_rejected(workspace, source, flags, captured):
    done = train(workspace, source, flags, code=5)
    assert f"a CUDA graph captures {captured}" in done.stderr


@pytest.mark.parametrize(("flags", "work"), [("", "attack"), ("--mode fedavg --sync-every 2", "backward")])
def test_a_graph_may_capture_what_stays_with_its_worker(workspace, flags, work):
    source = f"""
    noise = torch.zeros_like(x, requires_grad=True)
    attacker = torch.optim.SGD([noise], lr=0.1)

    def attack():
        model(x + noise).sum().backward(inputs=[noise])
        attacker.step()

    {JOIN}; attack()
    graph = capture({work})
    for _ in range(3):
        step()
    windlass.torch.finish(model)
    """
    train(workspace, source, flags)
