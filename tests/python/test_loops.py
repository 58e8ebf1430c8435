"""Unusual loops over a PyTorch loader either match one process, or say why they do not."""

import re

import pytest
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]

SETUP = """
import os, sys, time, torch, windlass, windlass.torch
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 1))
optimizer = torch.optim.Adam(model[1].parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.randn(45, 3), batch_size=8 // windlass.size())

def step(x):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
"""
JOIN = "loader = windlass.torch.join(model, optimizer, loader)\n"
# The first layer joins the optimizer in epoch 1. Worker 1 is killed in epoch 3, once a checkpoint exists.
UNFREEZING = """
for epoch in windlass.epochs(5):
    if epoch == 1:
        optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.01})
    if (windlass.rank(), epoch) == (1, 3) and not os.path.exists("killed"):
        while not os.path.exists("run/checkpoints/checkpoint-00000002/manifest"):
            time.sleep(0.05)
        open("killed", "w")
        os.kill(os.getpid(), 9)
    print("epoch", epoch)
    for x in loader:
        model.zero_grad()
        step(x)
windlass.torch.finish(model)
print("result", *torch.nn.utils.parameters_to_vector(model.parameters()).tolist())
"""


def run_unchanged(workspace, source, code):
    python, _ = workspace.write(SETUP + source)
    command = [
        *"windlass train --workers 2 --servers 1 --".split(),
        python,
        "-m",
        "windlass",
        "script.py",
    ]
    return workspace.run(*command, code=code)


@pytest.mark.slow
def test_a_new_model_can_follow_an_abandoned_epoch_but_the_epoch_cannot_continue(workspace):
    source = """
batches = iter(loader)
step(next(batches))
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters())
step(torch.ones(1, 3))
print("second training")
next(batches)
"""
    done = run_unchanged(workspace, source, 5)
    assert "second training" in done.stdout
    assert "an epoch of a training that has finished" in done.stderr


@pytest.mark.slow
def test_a_loop_that_does_not_train_gets_all_data_or_a_warning(workspace):
    source = """
with torch.no_grad():
    print("examples", sum(map(len, loader)))
print("partitioned", sum(map(len, loader)))
"""
    done = workspace.train(SETUP + JOIN + source, "--workers 2")
    assert "examples 45\npartitioned 24\n" in done.stdout
    assert "got only this worker's batches" in done.stderr


def test_a_loaders_generator_is_restored_although_other_loaders_have_come_and_gone():
    import torch

    from windlass.torch import _registry
    from windlass.torch._model import _replica

    def loader(seed):
        found = torch.utils.data.DataLoader(
            range(9), shuffle=True, generator=torch.Generator().manual_seed(seed)
        )
        return _registry._record(found)

    replica, earlier, original = _replica.TorchReplica([], []), loader(1), loader(2)
    list(original)
    saved, expected = replica.own_state(), list(original)
    del earlier, original
    restarted = loader(2)
    replica.load_own_state(saved)
    assert list(restarted) == expected


@pytest.mark.slow
def test_parameter_groups_added_in_skipped_epochs_are_restored(workspace):
    def result(done):
        return [float(word) for word in re.search("result (.*)", done.stdout)[1].split()]

    source = SETUP + JOIN + UNFREEZING
    done = workspace.train(source, "--workers 2 --checkpoint-every 14steps")
    assert re.findall(r"epoch (\d)", done.stdout)[-4:] in (["2", "2", "3", "4"], ["3", "2", "3", "4"])
    assert result(done) == pytest.approx(result(workspace.run(*workspace.write(source))), abs=1e-5)


def test_the_variables_of_a_function_are_checked_without_calling_the_script_s_code(workspace):
    source = """
    import os, pathlib, numpy as np, windlass
    class Odd(list):
        def __len__(self):
            return 1 / 0
    def main():
        odd, count, run = Odd(), 0, windlass.join({"w": np.zeros(1)}, examples=10)
        for epoch in windlass.epochs(6):
            if epoch == 3 and not os.path.exists("killed"):
                pathlib.Path("killed").touch()
                os.kill(os.getpid(), 9)
            count += 1
            run.share([run.arrays()[0] + 1], examples=10)
    main()
    """
    done = workspace.train(source, "--workers 1 --mode fedavg", code=5)
    assert "the script's loop changes `count`" in done.stderr and "warning:" not in done.stderr
