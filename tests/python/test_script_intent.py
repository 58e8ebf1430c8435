"""The edits, optimizers, loaders and buffers of a script mean on several workers what they mean on one."""

import numpy as np
import pytest
from workspace import requires

pytestmark = [requires("torch"), pytest.mark.ci]
slow = pytest.mark.slow

# Each of the 24 examples has its own weight, which grows by 1 when a worker trains on it.
COUNTING = """
import sys, torch, torch.distributed as dist, windlass
from torch.utils.data import DataLoader, DistributedSampler
data, sampler = torch.eye(24), None
model = net = torch.nn.Linear(24, 1)
torch.nn.init.zeros_(net.weight), torch.nn.init.zeros_(net.bias)
if "ddp" in sys.argv:
    dist.init_process_group("gloo")
    model, sampler = torch.nn.parallel.DistributedDataParallel(net), DistributedSampler(data)
loader = DataLoader(data, batch_size=2, sampler=sampler)
optimizers = [torch.optim.SGD(net.parameters(), lr=1)]
def step(inputs):
    net.zero_grad()
    (-model(inputs).sum()).backward()
    for optimizer in optimizers:
        optimizer.step()
"""
EXACT = "--push-codec f32 --pull-codec f32"
# In these modes, the servers add up the updates of both workers.
ASYNC = "--mode async --staleness-scaling none"
DILOCO = f"--mode diloco --optimizer sgd --lr 2 --sync-every 4 {EXACT}"
FEDAVG = "--mode fedavg --lr 2"


def train(workspace, flags, source, *arguments):
    python, script = workspace.write(source)
    command = f"windlass train --workers 2 --run-dir run {flags} --".split()
    return workspace.run(*command, python, "-m", "windlass", script, *arguments).stderr


@pytest.mark.first(2)
@pytest.mark.parametrize(
    ("flags", "form"),
    [
        (ASYNC, "plain"),
        (ASYNC, "ddp"),
        (DILOCO, "plain"),
        (FEDAVG, "plain"),
        pytest.param("--mode ssp --staleness 2 --staleness-scaling none", "plain", marks=slow),
        pytest.param(f"{ASYNC} --sync-every 4", "plain", marks=slow),
        pytest.param(f"{ASYNC} --in-flight 2", "plain", marks=slow),
        pytest.param(DILOCO, "ddp", marks=slow),
    ],
)
def test_an_edit_after_an_epoch_counts_once(workspace, flags, form):
    loop = """
import time
for epoch in range(3):
    for inputs in loader:
        step(inputs)
    # Rank 0 is still validating when the other worker is ready for its next step.
    time.sleep(0.2 * (windlass.rank() == 0))
    if epoch < 2:
        net.weight.data.mul_(0.25)
"""
    assert "warning" not in train(workspace, flags, COUNTING + loop, form)
    assert workspace.model()["weight"].tolist() == [[(0.25 + 1) * 0.25 + 1] * 24]


def test_repeated_edits_within_a_long_round_bypass_the_outer_optimizer(workspace):
    loop = """
net.weight.data.fill_(64)
for epoch in windlass.epochs(4):
    for inputs in loader:
        step(inputs * (epoch > 0))
    if epoch < 3:
        net.weight.data.mul_(0.5)
"""
    errors = train(workspace, DILOCO.replace("every 4", "every 100"), COUNTING + loop)
    assert "middle of a round" in errors
    assert workspace.model()["weight"].tolist() == [[((32 + 1) / 2 + 1) / 2 + 1] * 24]


def test_an_edit_counts_once_in_a_loop_without_a_loader(workspace):
    loop = """
for epoch in windlass.epochs(2):
    for inputs in data[windlass.rank() :: 2].split(2):
        step(inputs)
    if epoch == 0:
        net.weight.data.add_(10)
"""
    assert "warning" not in train(workspace, ASYNC, COUNTING + loop)
    assert workspace.model()["weight"].tolist() == [[12] * 24]


def test_an_edit_of_arrays_that_end_an_epoch_counts_once(workspace):
    source = """
import numpy as np, windlass
run = windlass.join({"w": np.zeros(4, np.float32)}, examples=4)
(w,) = run.arrays()
for epoch in windlass.epochs(2):
    for row in np.eye(4, dtype=np.float32)[windlass.rank() :: 2]:
        (w,) = run.share([w + row], examples=1)
    (w,) = run.end_round([w + 10 * (epoch == 0)])
run.finish([w])
"""
    assert "warning" not in workspace.train(source, f"--workers 2 {ASYNC}").stderr
    assert workspace.model()["w"].tolist() == [12] * 4


def test_a_worker_with_more_epochs_does_not_wait_for_an_edit_of_rank_0(workspace):
    loop = """
from windlass._strategies import pushing
pushing._LOAD_SECONDS = float("inf")
for epoch in range(1 + windlass.rank()):
    if epoch:
        net.weight.data.mul_(0.5)
    for inputs in loader:
        step(inputs)
"""
    train(workspace, ASYNC, COUNTING + loop)
    assert workspace.summary()["pushes"] == 3 * 6


def test_clamping_after_each_step_loses_no_step(workspace):
    loop = """
for epoch in range(3):
    for inputs in loader:
        step(inputs)
        net.bias.data.clamp_(max=1)
"""
    assert "warning" not in train(workspace, ASYNC, COUNTING + loop)
    model = workspace.model()
    assert model["weight"].tolist() == [[3] * 24] and model["bias"] <= 1


@pytest.mark.first(1)
@pytest.mark.parametrize("flags", [ASYNC, FEDAVG, pytest.param(DILOCO, marks=slow)])
def test_an_optimizer_with_its_own_copy_of_the_weights_retains_the_steps_of_others(workspace, flags):
    loop = """
class FromCopy(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            p.copy_(self.state[p].setdefault("z", p.clone()).sub_(p.grad))
optimizers = [FromCopy(net.parameters(), {})]
for epoch in range(3):
    for inputs in loader:
        step(inputs)
    # Like a schedule-free optimizer, each worker moves its weights to validate them, and back with rounding.
    net.weight.data.mul_(0.3 + windlass.rank()).div_(0.3 + windlass.rank())
"""
    assert "warning" not in train(workspace, flags, COUNTING + loop)
    np.testing.assert_allclose(workspace.model()["weight"], 3, rtol=1e-5)


@pytest.mark.first(1)
@pytest.mark.parametrize("second", ["True", "index % 4 == 1"], ids=["always", "sometimes"])
def test_optimizers_that_share_a_backward_pass_share_an_exchange(workspace, second):
    loop = f"""
optimizers = both = [torch.optim.SGD([parameter], lr=1) for parameter in (net.weight, net.bias)]
for epoch in range(2):
    for index, inputs in enumerate(loader):
        optimizers = both if {second} else both[:1]
        step(inputs)
"""
    train(workspace, ASYNC, COUNTING + loop)
    model = workspace.model()
    assert model["weight"].tolist() == [[2] * 24] and model["bias"] == (48 if second == "True" else 16)
    assert workspace.summary()["pushes"] == 24


ENDLESS = """
small = DataLoader(torch.zeros(8, 24), batch_size=2)
def endless():
    while True:
        yield from small
extra = endless()
"""


@pytest.mark.first(2)
@pytest.mark.parametrize(
    ("loop", "form"),
    [
        ("for inputs in loader: step(torch.cat([inputs, next(extra)]))", "plain"),
        ("for inputs in loader: step(torch.cat([inputs, next(extra)]))", "ddp"),
        ("for inputs in loader: step(inputs), step(next(extra))", "plain"),
        ("for inputs, _ in zip(loader, small): step(inputs)", "plain"),
    ],
    ids=["joined", "joined-ddp", "in-turn", "zip"],
)
def test_a_round_follows_the_outer_epoch(workspace, loop, form):
    source = f"{ENDLESS}for epoch in range(3):\n    {loop}\n    print('seen', net.weight.tolist())"
    assert "warning" not in train(workspace, FEDAVG, COUNTING + source, form)
    assert workspace.summary()["pushes"] == 2 * 3
    first, second = ([line for line in workspace.log(w).splitlines() if "seen" in line] for w in range(2))
    assert first == second and len(first) == 3


def test_sync_averages_running_statistics_and_copies_other_buffers(workspace):
    loop = """
net.register_buffer("queue", torch.zeros(1)), net.register_buffer("running_mean", torch.zeros(1))
for inputs in loader:
    net.queue.fill_(1 + windlass.rank()), net.running_mean.fill_(1 + windlass.rank())
    step(inputs)
    assert (net.queue, net.running_mean) == (1, 1.5)
"""
    train(workspace, "", COUNTING + loop)


@pytest.mark.parametrize(
    ("flags", "batch_size"), [("--mode async", 4), pytest.param("--mode fedavg", 2, marks=slow)]
)
def test_no_partition_ends_with_one_example_under_batch_norm(workspace, flags, batch_size):
    source = f"""
import torch
model = torch.nn.Sequential(torch.nn.Linear(1, 2), torch.nn.BatchNorm1d(2))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader, seen = torch.utils.data.DataLoader(torch.arange(18.0)[:, None], {batch_size}, shuffle=True), []
for inputs in loader:
    model(inputs).square().mean().backward()
    optimizer.step()
    seen.append(inputs)
assert len(seen) == len(loader)
print("seen", *torch.cat(seen).int().flatten().tolist())
"""
    train(workspace, flags, source)
    lines = [line for w in range(2) for line in workspace.log(w).splitlines() if line.startswith("seen")]
    seen = [int(word) for line in lines for word in line.split()[1:]]
    # Batches of two have no example to spare, so each worker repeats one.
    assert set(seen) == set(range(18)) and len(seen) == (20 if batch_size == 2 else 18)
