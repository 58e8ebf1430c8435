"""Lost checkpoints, full disks and delayed statistics never give a script a wrong model silently."""

import shutil

import numpy as np
import pytest
from workspace import requires

pytestmark = pytest.mark.ci

SEVENS = """
import numpy as np, sys, windlass
run = windlass.join({"w": np.full(4, 7.0)})
for step in windlass.steps(3):
    if step == 1 and "fail" in sys.argv:
        raise RuntimeError("the test's own failure")
    run.share(run.arrays(), examples=1)
run.finish()
"""

# Only the running statistics change. Without the launcher, this is plain PyTorch.
BATCH_NORM = """
import os, pathlib, signal, torch, windlass, windlass.torch
{prelude}
model = torch.nn.BatchNorm1d(512)
optimizer = torch.optim.SGD(model.parameters(), lr=0)
windlass.torch.join(model, optimizer, share="gradients")
for epoch in windlass.epochs(6):
    for step in range(10):
        if {is_killed} and (epoch, step) == (3, 0) and not pathlib.Path("killed").exists():
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        model(batch(10 * epoch + step)).sum().backward()
        optimizer.step()
windlass.torch.finish(model)
"""
BATCH = "batch = lambda step: torch.randn(64, 512, generator=torch.Generator().manual_seed(step)) / 2"


def batch_norm(prelude="", is_killed=False):
    return BATCH_NORM.format(prelude=f"{BATCH}\n{prelude}", is_killed=is_killed)


def assert_matches_pytorch(model):
    import torch

    scope, expected = {"torch": torch}, torch.nn.BatchNorm1d(512)
    exec(BATCH, scope)
    for step in range(60):
        expected(scope["batch"](step))
    for name, tensor in expected.state_dict().items():
        np.testing.assert_allclose(model[name], tensor.numpy(), atol=1e-5, err_msg=name)


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_run_without_a_valid_checkpoint_does_not_resume_from_zeros(workspace, mode):
    script = workspace.write(SEVENS)
    workspace.run("windlass", "train", "--run-dir", "run", "--mode", mode, "--", *script, "fail", code=5)
    shutil.rmtree(workspace.path / "run/checkpoints")
    done = workspace.run("windlass", "train", "--resume", "run", "--", *script, code=3)
    assert "has no valid checkpoint" in done.stderr
    assert not (workspace.path / "run/model.safetensors").exists()


def test_a_run_that_could_not_save_its_initial_parameters_starts_again(workspace):
    checkpoints = workspace.path / "run/checkpoints"
    checkpoints.mkdir(parents=True)
    (checkpoints / "mine.pt").touch()
    (checkpoints / "checkpoint-00000001").touch()
    (first,) = workspace.join(SEVENS, "--mode async", nodes=1)
    assert "could not write the initial parameters" in first.finish(6).stderr
    (checkpoints / "checkpoint-00000001").unlink()
    done = workspace.run("windlass", "train", "--resume", "run", "--", *workspace.write(SEVENS), code=3)
    assert "before its initial parameters were saved" in done.stderr

    (second,) = workspace.join(SEVENS, "--mode async", nodes=1)
    second.finish()
    assert workspace.model()["w"].tolist() == [7] * 4
    assert (checkpoints / "mine.pt").exists()


@requires("torch")
def test_the_state_dict_waits_for_space_on_a_full_disk(workspace):
    full_twice = """
import errno, windlass._state._model_file as files
def write(*arguments, real=files.write_atomically, failures=[1, 1]):
    if failures and failures.pop():
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    real(*arguments)
files.write_atomically = write
"""
    done = workspace.train(batch_norm(full_twice), "--workers 1")
    assert "the trained model cannot be saved yet: No space left" in done.stderr
    assert_matches_pytorch(workspace.model())


@pytest.mark.slow
@requires("torch")
def test_sparse_pushes_send_running_statistics_in_full(workspace):
    workspace.train(batch_norm(), "--workers 2 --push-codec topk:1%")
    assert_matches_pytorch(workspace.model())


@requires("torch")
def test_sparse_pulls_send_running_statistics_in_full(workspace):
    workspace.train(batch_norm(), "--workers 1 --pull-codec topk:2%")
    assert_matches_pytorch(workspace.model())


@pytest.mark.slow
@requires("torch")
def test_integer_buffers_survive_the_restart_of_a_worker(workspace):
    workspace.train(batch_norm(is_killed=True), "--workers 1 --restarts 1")
    assert (workspace.path / "killed").exists()
    assert_matches_pytorch(workspace.model())


@pytest.mark.slow
@requires("torch")
def test_the_final_model_is_complete_if_rank_0_misses_the_end(workspace):
    restarts_too_late = """
import time
while windlass.rank() == 0 and pathlib.Path("killed").exists() and not pathlib.Path("finished").exists():
    time.sleep(0.05)
"""
    source = batch_norm(restarts_too_late, "windlass.rank() == 0").replace(', share="gradients"', "")
    done = workspace.train(
        source + "pathlib.Path('finished').touch()", "--workers 2 --mode diloco --sync-every 5"
    )
    assert workspace.model()["num_batches_tracked"] == 60
    assert "worker 0 is gone" in done.stderr
