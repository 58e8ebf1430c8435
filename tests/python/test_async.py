"""What makes async comparable with sync: one algorithm, corrected steps, and epochs that end together."""

import textwrap
import tomllib

import numpy as np
import pytest
from workspace import ROOT

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.ci

# Each example has its own weight, so a model shows which examples it has learned. The second worker is slow.
LEARNS_EACH_EXAMPLE = """
import sys, time, torch, torch.distributed as dist, windlass
from torch.utils.data import DataLoader, DistributedSampler
data, sampler = torch.eye(24), None
model = net = torch.nn.Linear(24, 1, bias=False)
torch.nn.init.zeros_(net.weight)
if "ddp" in sys.argv:
    dist.init_process_group("gloo")
    model, sampler = torch.nn.parallel.DistributedDataParallel(net), DistributedSampler(data)
optimizer = torch.optim.SGD(net.parameters(), lr=1)
loader, seen = DataLoader(data, batch_size=2, sampler=sampler), []
for epoch in range(2):
    for inputs in loader:
        time.sleep(0.05 * windlass.rank())
        optimizer.zero_grad()
        (-model(inputs).sum()).backward()
        optimizer.step()
    seen.append(net.weight.detach()[0].clone())
torch.save(torch.stack(seen), f"seen-{windlass.rank()}.pt")
"""
# The gradient is always 1, so the order of the pushes cannot matter.
CONSTANT_GRADIENT = """
import sys, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
data, sampler = torch.ones(24, 1), None
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
if "ddp" in sys.argv:
    dist.init_process_group("gloo")
    model, sampler = torch.nn.parallel.DistributedDataParallel(model), DistributedSampler(data)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=float(sys.argv[1]))
for batch in DataLoader(data, sampler=sampler):
    optimizer.zero_grad()
    model(batch).mean().backward()
    optimizer.step()
"""
# Worker 1 has three times as many batches as worker 0.
UNEVEN = """
import os, time, torch, windlass, windlass.torch
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
loader = torch.utils.data.DataLoader(torch.ones(2 + 4 * windlass.rank(), 1))
loader = windlass.torch.join(model, optimizer, loader, partition=False)
for batch in loader:
    optimizer.zero_grad()
    (-model(batch).sum()).backward()
    optimizer.step()
    AFTER_STEP
windlass.torch.finish(model)
"""


def train(workspace, flags, source, *arguments, code=0):
    python, script = workspace.write(source)
    command = [python, "-m", "windlass", script, *arguments]
    return workspace.run(*f"windlass train --workers 2 --run-dir run {flags} --".split(), *command, code=code)


def scaling(workspace):
    return tomllib.loads((workspace.path / "run/plan.toml").read_text())["mode"]["scaling"]


def weight(workspace):
    return workspace.model("run")["weight"].item()


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("form", "flags"),
    [("plain", "--mode async"), ("ddp", "--mode ssp --staleness 9"), ("plain", "--mode async --in-flight 2")],
)
def test_after_an_epoch_every_worker_has_all_of_its_examples(workspace, form, flags):
    train(workspace, flags, LEARNS_EACH_EXAMPLE, form)
    for rank in range(2):
        first, last = torch.load(workspace.path / f"seen-{rank}.pt")
        # The other worker may already have begun the second epoch.
        assert first.min() == 1 and last.tolist() == [2] * 24


def test_a_worker_does_not_wait_for_one_that_it_blocks(workspace):
    train(workspace, "--mode ssp --staleness 1", UNEVEN.replace("AFTER_STEP", "pass"))
    assert weight(workspace) == 8


def test_a_worker_that_hangs_before_the_end_of_an_epoch_fails_the_run(workspace):
    source = UNEVEN.replace("AFTER_STEP", "time.sleep(600 * windlass.rank())")
    assert "worker 1" in train(workspace, "--mode async --stall-timeout 2s", source, code=5).stderr


def test_an_edit_after_the_last_step_of_an_epoch_survives_the_pull(workspace):
    train(
        workspace,
        "--mode async",
        UNEVEN.replace("AFTER_STEP", "model.weight.data += 10 * (windlass.rank() == 0)"),
    )
    assert weight(workspace) == 8 + 20


def test_a_second_training_can_have_two_pushes_in_flight(workspace):
    body = CONSTANT_GRADIENT.partition("data, sampler")
    twice = body[0] + "def main():" + textwrap.indent(f"\n{body[1]}{body[2]}", "    ") + "main(), main()"
    train(workspace, "--mode async --in-flight 2", twice, "0")
    assert weight(workspace) == pytest.approx(-0.24)


def corrected_total(steps, momentum=0.9, workers=2):
    """What one worker pushes in all, by the formulas of the manual, if its steps are parallel."""
    total = velocity = growth = lead = 0
    for step in range(steps):
        velocity = momentum * velocity + 0.01
        scale = min(1, workers**-0.5 * min(1, workers**-0.5 + step / 40) * np.exp(growth))
        total, lead = total + scale * velocity, 2 * (step >= 2) * scale * velocity
        growth = min(growth + 0.09 * (step >= 1), np.log(workers) / 2)
    return total + lead


@pytest.mark.parametrize("form", ["plain", "ddp"])
def test_each_worker_runs_the_optimizer_and_corrects_its_steps(workspace, form):
    train(workspace, "--mode async", CONSTANT_GRADIENT, "0.9", form)
    assert (scaling(workspace), weight(workspace)) == (
        "look-ahead",
        pytest.approx(-2 * corrected_total(12), 1e-4),
    )


@pytest.mark.parametrize(("flags", "momentum"), [("--staleness-scaling none", 0.9), ("", 0)])
def test_steps_are_added_at_full_size_on_request_and_without_momentum(workspace, flags, momentum):
    train(workspace, f"--mode async {flags}", CONSTANT_GRADIENT, str(momentum))
    steps = 0.01 * np.cumsum(momentum ** np.arange(12))
    assert weight(workspace) == pytest.approx(-2 * steps.sum(), 1e-4)


def test_a_built_in_model_with_momentum_learns_despite_staleness(workspace):
    flags = "--mode async --workers 8 --optimizer momentum --lr 0.05 --epochs 0.5 --step-time const:10ms"
    workspace.run(*f"windlass train {flags} --run-dir run --data".split(), ROOT / "data/mnist")
    # With `--staleness-scaling none`, the model stays near 10%.
    assert workspace.json("run/summary.json")["test_accuracy"] > 0.85
