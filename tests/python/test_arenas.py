"""Workers exchange their buffers in memory that the servers on their node read and write directly."""

import numpy as np
import pytest
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]

MODEL = """
import os, signal, numpy as np, torch, windlass.torch
from windlass._session import session
from windlass.torch._exchange._routes import HostRoute

torch.manual_seed(0)
# A large tensor, and enough small ones to fill an arena.
model = torch.nn.Sequential(torch.nn.Linear(700, 300), *(torch.nn.Linear(300, 300) for _ in range(9)))
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
windlass.torch.join(model, optimizer)
sent, take_arrived = [], HostRoute.take_arrived

def record(route):
    buckets = take_arrived(route)
    sent.extend(flat for flat, lengths in buckets if len(lengths) > 1)
    return buckets

HostRoute.take_arrived = record

def backward(step):
    inputs = torch.randn(4, 700, generator=torch.Generator().manual_seed(2 * step + windlass.rank()))
    model(inputs).square().mean().backward()

def arenas():
    lines = [line.split()[0].split("-") for line in open("/proc/self/maps") if "memfd:windlass" in line]
    return [range(int(start, 16), int(end, 16)) for start, end in lines]

def exchanged():
    return sent[-1] if sent else session.current.buffers.update

def is_shared(address):
    return any(address in arena for arena in arenas())
"""

TRAINING = """
for step in windlass.steps(12):
    optimizer.zero_grad()
    backward(step)
    optimizer.step()
print("shared:", is_shared(exchanged().ctypes.data))
windlass.torch.finish(model)
"""

FORKING = """
for step in windlass.steps(4):
    optimizer.zero_grad()
    backward(step)
    optimizer.step()
    if step == 2:
        update = session.current.buffers.update
        before = update.copy()
        if (child := os.fork()) == 0:
            update[:] = 1
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0 and is_shared(update.ctypes.data) and (update == before).all()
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


def test_a_forked_process_cannot_change_an_arena(workspace):
    train(workspace, FORKING, "--mode async")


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
    source = (
        """
def die(*_):
    if step == 7 and windlass.rank() == 1 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

model[1].register_full_backward_hook(die)
"""
        + TRAINING
    )
    killed = train(workspace, source, "--checkpoint-every 2steps --restarts 2")
    assert "restarting" in killed.stderr and "shared: True" in killed.stdout
    copied = train(workspace, source.replace("step == 7", "False"), "--no-shared-memory", "copied")
    assert "shared: False" in copied.stdout
    assert_same_model(workspace)
