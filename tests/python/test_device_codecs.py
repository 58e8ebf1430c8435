"""A GPU encodes and decodes what it exchanges, with the same result as the loops in Rust."""

import gpus
import numpy as np
import pytest

pytestmark = gpus.marks
slow = pytest.mark.slow

# The gradients do not depend on the device. Some blocks are zero, subnormal or huge. Most lengths are odd.
TRAINING = """
import json, os, sys, fakegpu, torch, windlass.torch
from windlass._strategies.local_state import LocalState
from windlass.torch import _buckets

device, dtype, share = sys.argv[1:]
_buckets.DEVICE_BYTES, before = 4096, fakegpu.counters()
# Snapshots depend on the time.
LocalState.is_snapshot_due = "KILLED_AT" in os.environ
if "IS_FULL" in os.environ:
    torch.cuda.mem_get_info = lambda _: (1 << 20, 1 << 30)
torch.manual_seed(0)
model = torch.nn.ParameterList(torch.randn(size) for size in [3, 65, 1, 300_001, 128, 0, 777, 64])
model.append(torch.nn.Parameter(torch.randn(99), requires_grad=False))
model.register_buffer("running_mean", torch.zeros(5))
model.to(device, getattr(torch, dtype))
trained = list(model)[:-1]
optimizer = torch.optim.SGD(trained, 0.125)
windlass.torch.join(model, optimizer, **{"": {}, "overlap": {"overlap": True}}.get(share, {"share": share}))
for step in windlass.steps(12):
    if step == 6:
        before = fakegpu.counters()
    if step == 10 and windlass.rank() == 0:
        json.dump(fakegpu.counters() - before, open("used.json", "w"))
    if str(step) == os.environ.get("KILLED_AT") and windlass.rank() == 1 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
    generator = torch.Generator().manual_seed(2 * step + windlass.rank())
    optimizer.zero_grad()
    model.running_mean += windlass.rank() + 1
    factors = [torch.randn(parameter.shape, generator=generator) for parameter in trained]
    for block, scale in enumerate([0, 1e-39, 1e-36, 1e-30, 1e15 if dtype != "float16" else 1]):
        factors[3][64 * block : 64 * block + 64] *= scale
    sum((parameter * factor.to(parameter)).sum() for parameter, factor in zip(trained, factors)).backward()
    optimizer.step()
windlass.torch.finish(model)
"""
ROUNDS = "--mode diloco --membership fixed --sync-every 2"
ALONE = "--mode async --workers 1"
ELEMENTS = 301_039


def train(workspace, flags, device, dtype, share="", **variables):
    workers = "" if "--workers" in flags else "--workers 2"
    command = f"windlass train --run-dir {device} {workers} --seed 1 {flags} --".split()
    workspace.run(
        *command, *gpus.write(workspace, TRAINING), device, dtype, share, env=gpus.environment() | variables
    )
    return workspace.model(device)


@gpus.emulated_only
@pytest.mark.parametrize(
    ("flags", "dtype", "share", "bytes_down", "bytes_up"),
    [
        ("--push-codec int8 --pull-codec bf16", "float32", "", 1.0625, 2),
        ("--push-codec int4 --pull-codec int8", "bfloat16", "", 0.5625, 1.0625),
        (f"{ROUNDS} --push-codec native --pull-codec native", "bfloat16", "", 2, 2),
        (f"{ROUNDS} --push-codec int4 --pull-codec int4", "float32", "", 0.5625, 0.5625),
        ("--mode fedavg --sync-every 2 --push-codec int8 --pull-codec int8", "bfloat16", "", 1.0625, 1.0625),
        ("--push-codec int8 --pull-codec int4", "float32", "gradients", 1.0625, 0.5625),
        (f"{ALONE} --overlap --push-codec int8 --pull-codec bf16", "float32", "gradients", 1.0625, 2),
        (
            f"{ALONE} --in-flight 2 --push-codec int8 --pull-codec int4",
            "float32",
            "gradients",
            1.0625,
            0.5625,
        ),
        *(
            pytest.param(*case, marks=slow)
            for case in [
                ("", "bfloat16", "", 2, 2),
                ("", "float16", "", 2, 2),
                ("--push-codec int8 --pull-codec int8", "float32", "", 1.0625, 1.0625),
                ("--push-codec topk:5%", "float32", "", 4, 4),
                ("", "bfloat16", "gradients", 2, 2),
                ("--push-codec int8 --pull-codec int4", "float32", "overlap", 1.0625, 0.5625),
                (f"{ALONE} --overlap", "bfloat16", "gradients", 2, 2),
                (f"{ALONE} --overlap", "float32", "gradients", 4, 4),
                (
                    f"{ALONE} --overlap --push-codec int4 --pull-codec int4",
                    "float32",
                    "gradients",
                    0.5625,
                    0.5625,
                ),
                (f"{ALONE} --overlap --push-codec f32 --pull-codec int4", "float32", "gradients", 4, 0.5625),
                (f"{ALONE} --overlap --push-codec int8 --simulate", "float32", "gradients", 1.0625, 4),
                (f"{ALONE} --in-flight 2", "bfloat16", "gradients", 2, 2),
                (f"{ALONE} --in-flight 2", "float32", "gradients", 4, 4),
                (f"{ROUNDS} --push-codec int4 --pull-codec int4", "bfloat16", "", 0.5625, 0.5625),
                (f"{ROUNDS} --push-codec topk:5% --pull-codec bf16", "float32", "", 4, 2),
                (f"{ROUNDS} --push-codec bf16 --pull-codec topk:5%", "float32", "", 2, 4),
            ]
        ),
    ],
)
def test_only_encoded_bytes_cross_and_the_model_is_that_of_the_cpu(
    workspace, flags, dtype, share, bytes_down, bytes_up
):
    flags += " --checkpoint-every never"
    expected, found = (train(workspace, flags, device, dtype, share) for device in ("cpu", "cuda"))
    for name, tensor in expected.items():
        np.testing.assert_array_equal(found[name], tensor, err_msg=name)
    used, exchanges = workspace.json("used.json"), 2 if "--sync-every" in flags else 4
    # The script uploads a factor for each element in each step.
    script_bytes = 4 * 4 * ELEMENTS
    assert used["d2h_bytes"] / exchanges / ELEMENTS == pytest.approx(bytes_down, abs=0.02)
    assert (used["h2d_bytes"] - script_bytes) / exchanges / ELEMENTS == pytest.approx(bytes_up, abs=0.02)


@gpus.emulated_only
@pytest.mark.parametrize("mode", ["", pytest.param(ROUNDS, marks=slow)])
def test_a_checkpoint_has_the_residuals_that_are_on_the_gpu(workspace, mode):
    flags = f"{mode} --push-codec int4 --checkpoint-every 2steps --restarts 2"
    expected = train(workspace, flags, "cpu", "float32", KILLED_AT="9")
    (workspace.path / "killed").unlink()
    found = train(workspace, flags, "cuda", "float32", KILLED_AT="9")
    assert (workspace.path / "killed").exists()
    for name, tensor in expected.items():
        np.testing.assert_array_equal(found[name], tensor, err_msg=name)


# The first layer's gradient comes last. By then, those of later layers have been handed to the network.
STREAMING = """
import torch, windlass.torch
from windlass._session import session
from windlass.torch import _buckets

_buckets.DEVICE_BYTES, streamed = 4096, []
model = torch.nn.Sequential(*(torch.nn.Linear(99, 99) for _ in range(3))).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
windlass.torch.join(model, optimizer)
for _ in range(3):
    hidden = model[0](torch.ones(99, device="cuda"))
    hidden.register_hook(lambda _: streamed.append(session.current.pusher._streams_encoded))
    model[1:](hidden).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
assert streamed == [False, True, True], streamed
"""


@gpus.emulated_only
def test_encoded_gradients_are_pushed_during_the_backward_pass(workspace):
    command = f"windlass train {ALONE} --overlap --push-codec int8 --".split()
    workspace.run(*command, *gpus.write(workspace, STREAMING), env=gpus.environment())


@gpus.emulated_only
def test_a_full_gpu_leaves_the_residual_of_sync_to_the_cpu(workspace):
    expected = train(workspace, "--push-codec int8", "cpu", "float32")
    found = train(workspace, "--push-codec int8", "cuda", "float32", IS_FULL="1")
    assert workspace.json("used.json")["d2h_bytes"] > 4 * 4 * ELEMENTS
    for name, tensor in expected.items():
        np.testing.assert_array_equal(found[name], tensor, err_msg=name)
