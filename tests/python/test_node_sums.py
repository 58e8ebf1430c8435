"""Every node gets a server, which sends one sum for the node's workers."""

import json
import sys
import tomllib

import numpy as np
import pytest
import ranks
from machines import ADDRESSES, HAS_TOOLS, Network
from workspace import requires

pytestmark = [pytest.mark.ci, pytest.mark.skipif(not HAS_TOOLS, reason="needs root, sshd and nftables")]

STEPS, MODEL_BYTES = 20, 4 * 512 * 512
SCRIPT = f"""
import os, time, torch, windlass.torch
torch.manual_seed(0)
model, data = torch.nn.Linear(512, 512, bias=False), torch.randn({STEPS} * 12, 512)
optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(data, 12 // windlass.world_size()))
for _ in windlass.epochs(1):
    for step, x in enumerate(loader):
        optimizer.zero_grad()
        model(x).tanh().square().mean().backward()
        optimizer.step()
        if step == 12 and os.path.exists("pause"):
            print("paused")
            time.sleep(600)
if windlass.torch.finish(model):
    model.weight.detach().numpy().tofile("weights")
"""


@pytest.fixture
def network(workspace):
    return Network(workspace)


def join(network, nodes, *arguments):
    """Starts a rank on each of these VMs, as a scheduler with a shared filesystem does."""
    return [
        network.vms[node].start_as_root(
            *("windlass", "join", "--host", ADDRESSES[f"vm{node}"], *arguments),
            env={"WINDLASS_RANK": str(rank), "WINDLASS_SIZE": str(len(nodes)), "OMP_NUM_THREADS": "1"},
        )
        for rank, node in enumerate(nodes)
    ]


def finish(processes):
    for process in processes:
        process.finish()


def placement(run):
    plan = tomllib.loads((run / "plan.toml").read_text())
    return plan["cluster"]["servers"], plan["topology"].get("nodes")


def test_each_node_gets_one_server_and_shares_memory_only_with_that(network, workspace):
    flags = "--model 2nn --epochs 0.05"
    finish(join(network, [1, 1, 0, 2], "run", *flags.split()))
    network.start(f"train --run-dir run {flags}", hosts="--hosts vm0:2,vm1,vm2").finish()
    for run in workspace.path / "run", network.home / "run":
        assert placement(run) == (3, [0, 0, 1, 2])
        summary = json.loads((run / "summary.json").read_text())
        assert (
            0.25
            < summary["shared_memory_bytes"] / (summary["wire_bytes_up"] + summary["wire_bytes_down"])
            < 0.4
        )


def test_a_small_model_gets_fewer_servers_than_there_are_nodes(network, workspace):
    finish(join(network, [0, 1, 2], "run", "--model", "mlp:784-10", "--epochs", "0.05"))
    assert placement(workspace.path / "run") == (2, [0, 1, 2])


@requires("torch")
@pytest.mark.slow
def test_sums_match_one_process_and_resume_bitwise_on_other_nodes(network, workspace):
    script = [sys.executable, workspace.write(SCRIPT)[1]]
    workspace.run(*script)
    alone = np.fromfile(workspace.path / "weights", np.float32)
    finish(join(network, [0, 1, 1], "whole", "--", *script))
    whole = workspace.model("whole")["weight"]
    np.testing.assert_allclose(whole.ravel(), alone, rtol=0, atol=1e-6)
    # With a gradient for each of its workers, the node would send 1.5 models per step.
    assert network.vms[1].bytes_sent() < 1.3 * STEPS * MODEL_BYTES

    (workspace.path / "pause").touch()
    arguments = ["run", "--checkpoint-every", "5steps", "--no-shared-memory", "--", *script]
    first = join(network, [0, 1, 1], *arguments)[0]
    first.until(lambda: "paused" in first.output and workspace.events("checkpoint"))
    for vm in network.vms:
        vm.crash()
    (workspace.path / "pause").unlink()
    finish(join(network, [0, 0, 2], *arguments))
    assert placement(workspace.path / "run") == (2, [0, 1, 1])
    np.testing.assert_array_equal(workspace.model()["weight"], whole)


@pytest.mark.slow
@requires("torch")
@pytest.mark.parametrize("dtype", ["bfloat16", pytest.param("float16", marks=pytest.mark.slow)])
def test_a_half_precision_all_reduce_sends_one_rounded_sum_per_node(network, workspace, dtype):
    # The length is odd, so that the last chunk does not fill a whole number of words.
    source = f"""
    dist.init_process_group("gloo")
    a, b, c = torch.randn(3, 512 * 512 + 1, generator=torch.Generator().manual_seed(0)).to(torch.{dtype})
    tensor = [a, b, c][rank].clone()
    dist.all_reduce(tensor)
    assert torch.equal(tensor, a + b + c)
    """
    script = ranks.write(workspace, source)
    finish(join(network, [0, 0, 1], "run", "--", sys.executable, "-m", "windlass", script))
    assert 0.3 * MODEL_BYTES <= workspace.summary()["node_sum_bytes"] <= 0.7 * MODEL_BYTES


@pytest.mark.ci
@requires("torch")
def test_ddp_scripts_send_one_sum_per_node(network, workspace, monkeypatch):
    monkeypatch.setenv("WINDLASS_NETWORK_THREADS", "3")
    source = """
    dist.init_process_group("gloo")
    model = DDP(nn.Linear(512, 512, bias=False))
    for step in range(4):
        model.zero_grad()
        model(torch.full((1, 512), 3.0 * (rank + step))).sum().backward()
        torch.testing.assert_close(model.module.weight.grad, torch.full((512, 512), 3.0 * (1 + step)))
    """
    finish(
        join(
            network, [0, 0, 1], "run", "--", sys.executable, "-m", "windlass", ranks.write(workspace, source)
        )
    )
    assert MODEL_BYTES <= workspace.summary()["node_sum_bytes"] <= 4.1 * MODEL_BYTES


@pytest.mark.slow
@requires("torch")
def test_half_precision_sums_take_two_bytes_and_every_shard_rounds_them_alike(network, workspace):
    # Node 0's sum would overflow. Its mean of 60,016 rounds to 60,032, and without that the result is 40,000.
    source = """
    import torch, windlass.torch
    model = torch.nn.Linear(512, 512, bias=False).half()
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    windlass.torch.join(model, optimizer)
    for _ in range(4):
        optimizer.zero_grad()
        model.weight.backward(torch.full_like(model.weight, [60_000, 60_032, 0][windlass.rank()]))
        optimizer.step()
        assert model.weight.grad.unique().tolist() == [40_032]
    """
    finish(join(network, [0, 0, 1], "run", "--", sys.executable, workspace.write(source)[1]))
    assert MODEL_BYTES / 2 <= workspace.summary()["node_sum_bytes"] <= 2.1 * MODEL_BYTES
