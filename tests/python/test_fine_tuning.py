"""A frozen base costs nothing while it is unchanged, and trains like any parameter once it changes."""

import copy

import gpus
import numpy as np
import pytest
from faults import IMPORT_PATH, Trial
from studies import finish

torch = pytest.importorskip("torch")

import fine_tuning  # noqa: E402, because it imports PyTorch

pytestmark = pytest.mark.ci

COSTS = """
import ctypes, json, mmap, fakegpu, fine_tuning, torch, windlass, windlass.torch
from windlass._runtime import _heap
from windlass._state import _variables

def measure():
    _heap.trim()
    pages, of_files = map(int, open("/proc/self/statm").read().split()[1:3])
    return dict(fakegpu.counters(), memory=(pages - of_files) * mmap.PAGESIZE)

# With a fixed M_MMAP_THRESHOLD, the memory of large buffers does not depend on the gaps in the heap.
ctypes.CDLL(None).mallopt(-3, 1 << 20)
model = fine_tuning.Model(0, width=2048).cuda()
optimizer = torch.optim.SGD(model.head.parameters(), lr=0.01)
BEFORE_JOIN
found = {"before": measure()}
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(range(4)))
found["joined"] = measure()
AFTER_JOIN
for epoch in windlass.epochs(8):
    found[epoch] = measure()
    for _ in loader:
        optimizer.zero_grad()
        model(torch.randn(1, 2048).cuda()).square().mean().backward()
        optimizer.step()
windlass.torch.finish(model)
json.dump(found, open(f"costs-{windlass.rank()}.json", "w"))
"""
# The size of the base in that script, and also that of its mask.
BASE_BYTES = 4 * 2048**2
CHANGES = """
import sys, faults, fine_tuning, torch, windlass, windlass.torch
rank = int(sys.argv[1]) if sys.argv[1:] else windlass.rank()
model = fine_tuning.Model(seed=rank)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = windlass.torch.join(model, optimizer, fine_tuning.loader(rank), partition=False, share="updates")
for epoch in windlass.epochs(fine_tuning.ROUNDS):
    for batch, x in enumerate(loader):
        fine_tuning.step(model, optimizer, x, rank, epoch)
        if not sys.argv[1:]:
            faults.after_step(2 * epoch + batch)
windlass.torch.finish(model)
torch.save(model.state_dict(), f"final-{rank}.pt")
"""


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def measure_costs(workspace, flags, before_join="", after_join=""):
    """Checks the costs of the later epochs, and returns each worker's measurements."""
    workspace.write(COSTS.replace("BEFORE_JOIN", before_join).replace("AFTER_JOIN", after_join))
    command = f"windlass train --run-dir run --workers 2 {flags} --".split()
    workspace.run(*command, gpus.python(), "script.py", env=gpus.environment())
    results = [workspace.json(f"costs-{rank}.json") for rank in range(2)]
    for found in results:
        for key in "d2h_bytes", "h2d_bytes":
            assert found["7"][key] - found["3"][key] < BASE_BYTES / 8, key
        assert found["7"]["memory"] - found["before"]["memory"] < BASE_BYTES
    return results


@gpus.emulated_only
@pytest.mark.parametrize(
    "flags",
    [
        pytest.param("--mode fedavg --push-codec topk:10% --pull-codec int4", marks=pytest.mark.slow),
        "--mode sync --checkpoint-every 2steps",
        slow("--mode async"),
        slow("--mode fedavg --servers 2 --replicas 1"),
        slow("--mode fedasync"),
        slow("--mode fedbuff --buffer 2"),
        slow("--mode diloco --sync-every 2 --in-flight 2"),
        slow("--mode diloco --sync-every 2 --push-codec int8 --pull-codec bf16"),
    ],
)
def test_an_unchanged_base_is_neither_sent_nor_copied(workspace, flags):
    for found in measure_costs(workspace, flags):
        assert found["joined"]["d2h_bytes"] - found["before"]["d2h_bytes"] < 2.1 * BASE_BYTES
        assert found["joined"]["h2d_bytes"] - found["before"]["h2d_bytes"] < BASE_BYTES / 8
    # If the servers run the optimizer, the base is part of the state that each worker starts from.
    received = 2 * BASE_BYTES if flags == "--mode async" else 0
    assert workspace.summary()["wire_bytes_down"] - received < BASE_BYTES / 8
    assert workspace.summary()["wire_bytes_up"] < BASE_BYTES / 8
    saved, initial = workspace.model(), fine_tuning.Model(0, width=2048).state_dict()
    assert {name for name in initial if not np.array_equal(saved[name], initial[name])} == {
        "head.weight",
        "head.bias",
    }


@gpus.emulated_only
@pytest.mark.slow
def test_join_downloads_a_base_that_the_servers_omit_once(workspace):
    for found in measure_costs(workspace, "--mode fedavg", before_join="_variables.FROZEN_MAX = 0"):
        assert found["joined"]["d2h_bytes"] - found["before"]["d2h_bytes"] < 2.1 * BASE_BYTES


@gpus.emulated_only
@pytest.mark.parametrize(
    ("before_join", "after_join"),
    [
        slow("model.base.weight.add_(windlass.rank())", ""),
        ("", "if windlass.rank() == 0: model.base.weight.mul_(2)"),
    ],
)
def test_a_worker_with_another_base_receives_that_of_the_run_once(workspace, before_join, after_join):
    measure_costs(workspace, "--mode fedavg", before_join, after_join)
    receivers = 1 if before_join else 2
    assert BASE_BYTES < workspace.summary()["wire_bytes_down"] < (receivers + 0.2) * BASE_BYTES


def assert_matches_plain_fedavg(workspace, run, tolerance=1e-6):
    model = fine_tuning.Model(0)
    for epoch in range(fine_tuning.ROUNDS):
        clients = [copy.deepcopy(model) for _ in range(2)]
        for rank, client in enumerate(clients):
            for x in fine_tuning.loader(rank):
                fine_tuning.step(client, torch.optim.SGD(client.parameters(), lr=0.1), x, rank, epoch)
        first, second = (client.state_dict() for client in clients)
        model.load_state_dict({name: (first[name] + second[name]) / 2 for name in first})
    for found in (
        workspace.model(run),
        *(torch.load(workspace.path / f"final-{rank}.pt") for rank in range(2)),
    ):
        for name, expected in model.state_dict().items():
            np.testing.assert_allclose(found[name], expected, atol=tolerance, rtol=0, err_msg=name)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["failover", slow("none"), slow("worker"), slow("elastic"), slow("resume")])
def test_workers_with_other_bases_unfreeze_and_edit_them_at_different_times(workspace, fault):
    trial, flags = Trial(workspace, workspace.write(CHANGES)), "--workers 2 --mode fedavg"
    if fault == "failover":
        trial.kill_server(f"{flags} --replicas 1", step=2, checkpoints=0, recovery="went on")
    elif fault == "worker":
        trial.kill_worker(flags, step=6, checkpoints=0)
    elif fault == "elastic":
        trial.run("--workers 2 --mode sync --sync-every 2 --membership elastic")
    elif fault == "resume":
        trial.terminate(flags, step=4)
        trial.resume()
    else:
        trial.run(f"{flags} --shards-per-server 3")
    assert_matches_plain_fedavg(workspace, "run")


@pytest.mark.slow
def test_sites_below_a_combiner_unfreeze_and_edit_their_bases(workspace, study, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", IMPORT_PATH["PYTHONPATH"])
    script = workspace.write(CHANGES)
    server = study.serve(f"{study.describe(*script, 0)} --sites 1 --rounds {fine_tuning.ROUNDS}")
    north = study.combiner("north", [0, 1])
    finish(*(study.join(f"s{site}", "--", *script, site) for site in range(2)), north.server, server)
    assert_matches_plain_fedavg(workspace, "study")
    # Only the last rounds change the large tensors.
    model_bytes = sum(tensor.nbytes for tensor in fine_tuning.Model(0).state_dict().values())
    assert workspace.summary("study")["payload_bytes_down"] < 0.5 * fine_tuning.ROUNDS * model_bytes


@pytest.mark.parametrize("is_large", [False, True])
def test_steps_after_the_end_are_undone_also_if_they_unfreeze_the_base(tmp_path, is_large):
    from windlass._state._stopped import StoppedModel
    from windlass.torch._model._replica import TorchReplica

    model = fine_tuning.Model(0)
    replica, optimizer = TorchReplica([model], []), torch.optim.SGD(model.parameters(), lr=0.1)
    stopped = StoppedModel(replica, replica.checksums(["base.weight"] if is_large else []), tmp_path)
    optimizer.register_step_pre_hook(lambda *_: stopped.before_step())
    for epoch in range(fine_tuning.ROUNDS):
        fine_tuning.step(model, optimizer, next(iter(fine_tuning.loader(1))), 1, epoch)
        stopped.restore()
    torch.testing.assert_close(model.state_dict(), fine_tuning.Model(0).state_dict(), atol=0, rtol=0)
