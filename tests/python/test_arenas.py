"""Workers exchange their buffers in memory that the servers on their node read and write directly."""

import numpy as np
import pytest
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]

MODEL = """
import os, signal, numpy as np, torch, windlass.torch
from windlass._session import session

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(700, 700), torch.nn.Tanh(), torch.nn.Linear(700, 701))
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
windlass.torch.join(model, optimizer)

def backward(step):
    inputs = torch.randn(4, 700, generator=torch.Generator().manual_seed(2 * step + windlass.rank()))
    model(inputs).square().mean().backward()

def arenas():
    lines = [line.split()[0].split("-") for line in open("/proc/self/maps") if "memfd:windlass" in line]
    return [range(int(start, 16), int(end, 16)) for start, end in lines]

def is_shared(address):
    return any(address in arena for arena in arenas())
"""

KEEPING = """
kept, shared = [], []
for step in windlass.steps(9):
    optimizer.zero_grad(set_to_none=step != 7)
    backward(step)
    shared.append(is_shared(model[0].weight.grad.data_ptr()))
    assert all(torch.equal(gradient, copy) for gradient, copy in kept)
    kept = [(model[0].weight.grad, model[0].weight.grad.clone())] if step == 3 else []
    if step == 5:
        before = model[0].weight.grad.clone()
        if (child := os.fork()) == 0:
            model[0].weight.grad.numpy()[:] = 1
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0 and torch.equal(before, model[0].weight.grad)
    optimizer.step()
print("shared:", [step for step, is_it in enumerate(shared) if is_it])
windlass.torch.finish(model)
"""

TRAINING = """
for step in windlass.steps(12):
    optimizer.zero_grad()
    backward(step)
    optimizer.step()
print("shared:", is_shared(session.current.buffers.update.ctypes.data))
windlass.torch.finish(model)
"""

# The worker passes its own check, and only then writes NaN.
SCRIBBLING = """
from windlass._strategies.buffers import Buffers
begin_push = Buffers.begin_push

def scribble(buffers):
    if step == 3 and windlass.rank() == 1:
        buffers.update[::1000] = np.nan
    return begin_push(buffers)

Buffers.begin_push = scribble
"""
ROUNDS = "--mode diloco --membership fixed --sync-every 2 --push-codec f32 --pull-codec f32"


def train(workspace, source, flags, run="run", code=0):
    command = f"windlass train --run-dir {run} --workers 2 --seed 1 {flags} --".split()
    return workspace.run(*command, *workspace.write(MODEL + source), code=code)


def assert_same_model(workspace):
    for name, tensor in workspace.model("copied").items():
        np.testing.assert_array_equal(workspace.model()[name], tensor, err_msg=name)


def test_sync_averages_a_gradient_in_place_unless_the_script_has_kept_the_previous_one(workspace):
    assert "shared: [0, 1, 2, 3, 5, 6, 7, 8]" in train(workspace, KEEPING, "--servers 2").stdout
    assert "shared: []" in train(workspace, KEEPING, "--no-shared-memory", "copied").stdout
    assert_same_model(workspace)


def test_rounds_give_the_same_model_as_through_copies(workspace):
    flags = f"{ROUNDS} --servers 2"
    assert "shared: True" in train(workspace, TRAINING, flags).stdout
    assert "shared: False" in train(workspace, TRAINING, f"{flags} --no-shared-memory", "copied").stdout
    assert_same_model(workspace)


def test_async_ignores_a_nan_that_a_worker_writes_into_its_push(workspace):
    train(workspace, SCRIBBLING + TRAINING, "--mode async")
    assert all(np.isfinite(tensor).all() for tensor in workspace.model().values())
    assert "not finite in its shared memory" in (workspace.path / "run/logs/server-0.log").read_text()


def test_a_round_rejects_a_nan_that_a_worker_writes_into_its_push(workspace):
    done = train(workspace, SCRIBBLING + TRAINING, ROUNDS, code=None)
    assert done.returncode != 0 and "not finite in the worker's shared memory" in done.stderr


def test_sync_gives_the_same_bits_if_a_worker_dies_in_the_middle_of_an_exchange(workspace):
    source = """
def die(*_):
    if step == 7 and windlass.rank() == 1 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

model[1].register_full_backward_hook(die)
""" + TRAINING.replace("session.current.buffers.update.ctypes.data", "model[0].weight.grad.data_ptr()")
    killed = train(workspace, source, "--checkpoint-every 2steps")
    assert "restarting" in killed.stderr and "shared: True" in killed.stdout
    train(workspace, source.replace("step == 7", "False"), "--no-shared-memory", "copied")
    assert_same_model(workspace)
