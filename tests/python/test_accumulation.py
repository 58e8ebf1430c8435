"""A restart loses none of the gradients that a script has accumulated since its last step."""

import pytest
from faults import IMPORT_PATH
from workspace import requires

pytestmark = pytest.mark.ci

slow = pytest.mark.slow

# Both scripts train once under Windlass and once without. A step takes 4 batches and an epoch has 10, so the
# step after batch 11 includes two batches of the first epoch. The arguments say where the script is killed.
TORCH = """
import sys, faults, torch, windlass, windlass.torch
def train(joins):
    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.randn(40, 8), batch_size=4)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    if joins:
        loader = windlass.torch.join(model, optimizer, loader, share=sys.argv[1])
    for epoch in windlass.epochs(4) if joins else range(4):
        for batch, x in enumerate(loader):
            batch += 10 * epoch
            model(x).square().mean().backward()
            if batch % 4 == 3:
                optimizer.step(); optimizer.zero_grad()
            for number, killed_after in enumerate(sys.argv[2:]):
                if batch == int(killed_after):
                    faults.kill_once(number)
        schedule.step()
    if joins:
        windlass.torch.finish(model)
    return model.state_dict()
torch.testing.assert_close(train(True), train(False), atol=1e-6, rtol=0)
"""
JAX = """
import sys, time, faults, jax, numpy as np, windlass, windlass.jax
X = np.random.default_rng(0).normal(size=(10, 4, 8)).astype(np.float32)
gradient = jax.grad(lambda w, x: ((x @ w) ** 2).mean())
def train(joins):
    state, total = {"w": jax.numpy.ones(8)}, 0
    share = windlass.jax.join(state["w"]) if joins else None
    for epoch in windlass.epochs(4, state=[state]) if joins else range(4):
        batches = [(10 * epoch + index, x) for index, x in enumerate(X)]
        for batch, x in share.batches(batches) if joins else batches:
            total += gradient(state["w"], x)
            if batch % 4 == 3:
                w, total = state["w"] - 0.01 * total, 0
                state["w"] = share(w, examples=16) if joins else w
            # A checkpoint falls due in the middle of the step, and has time to complete.
            time.sleep(1.5 if joins and batch in (20, 22) else 0)
            if batch == int(sys.argv[1]):
                faults.kill_once(0)
    return share.finish(state["w"]) if joins else state["w"]
np.testing.assert_allclose(train(True), train(False), atol=1e-6)
"""


def train(workspace, source, flags, arguments):
    launcher = f"windlass train --run-dir run --workers 1 {flags} --"
    workspace.run(*launcher.split(), *workspace.write(source), *arguments.split(), env=IMPORT_PATH)
    assert (workspace.path / "killed-0").exists()


@slow
@requires("torch")
@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param("gradients 10", marks=slow),
        "gradients 11",
        pytest.param("updates 10 10", marks=slow),
        pytest.param("updates 11 30", marks=slow),
        pytest.param("average 10", marks=slow),
    ],
)
def test_a_step_may_span_two_epochs(workspace, arguments):
    train(workspace, TORCH, "--checkpoint-every 2steps --restarts 2", arguments)


@pytest.mark.slow
@requires("jax")
def test_a_checkpoint_waits_for_a_jax_script_that_accumulates_by_hand(workspace):
    train(workspace, JAX, "--checkpoint-every 1s", "22")


@pytest.mark.ci
@requires("torch")
def test_a_round_counts_the_examples_of_a_last_step_that_the_scaler_skips(workspace):
    source = """
    import torch, windlass.torch
    model, scaler, rank = torch.nn.Linear(1, 1, bias=False), torch.amp.GradScaler("cpu"), windlass.rank()
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    batches = list(torch.tensor([1, float("inf") if rank else 2]).view(2, 1, 1).float())
    for x in windlass.torch.join(model, optimizer, batches, partition=False):
        optimizer.zero_grad()
        scaler.scale(model(-x).mean()).backward()
        scaler.step(optimizer)
        scaler.update()
    """
    workspace.train(source, "--workers 2 --mode fedavg")
    assert workspace.model()["weight"].item() == pytest.approx((3 + 1) / 2)
