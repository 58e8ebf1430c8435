"""All ranks restart when a process dies, and the usual tools work for a run with a process group."""

import json
import os
import signal
import sys

import pytest
import ranks
from interpreters import torch_python
from watching import Dashboard, children, is_running
from workspace import until

torch = pytest.importorskip("torch")
pytestmark = [
    pytest.mark.ci,
    pytest.mark.skipif(sys.platform != "linux", reason="finds child processes in /proc"),
]
slow = pytest.mark.slow

# It saves a checkpoint every 4 steps. While the file `pause` exists, rank 1 waits in step 10.
SCRIPT = """
dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Linear(50, 50)
optimizer, first = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5), 0
if os.path.exists("checkpoint.pt"):
    first, weights, state = torch.load("checkpoint.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
wrapper = DDP(model)
with open(f"starts-{rank}", "a") as file:
    print(first, os.environ["TORCHELASTIC_RESTART_COUNT"], file=file)
for step in range(first, 16):
    torch.manual_seed(100 * rank + step)
    optimizer.zero_grad()
    (wrapper(torch.randn(8, 50)) - 1).square().mean().backward()
    optimizer.step()
    if step % 4 == 3:
        dist.barrier()
        if rank == 0:
            torch.save((step + 1, model.state_dict(), optimizer.state_dict()), "checkpoint.pt")
        dist.barrier()
    if (rank, step) == (1, 10):
        with open("pid", "w") as file:
            print(os.getpid(), file=file)
        touch("paused")
        while os.path.exists("pause") and first == 0:
            time.sleep(0.02)
"""


def prepare(workspace):
    (workspace.path / "pause").touch()
    return ranks.write(workspace, SCRIPT)


def start_paused(workspace, flags):
    launcher = ranks.start(workspace, f"--workers 2 {flags}", prepare(workspace))
    launcher.until((workspace.path / "paused").exists)
    return launcher


def kill_rank_1(workspace):
    os.kill(int((workspace.path / "pid").read_text()), signal.SIGKILL)


def starts(workspace):
    """For each rank, the first step and the restart count of each of its processes."""
    return [(workspace.path / f"starts-{rank}").read_text().splitlines() for rank in range(2)]


def assert_matches_one_process(workspace):
    torch.manual_seed(0)
    model = torch.nn.Linear(50, 50)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    for step in range(16):
        x = [torch.randn(8, 50, generator=torch.manual_seed(100 * rank + step)) for rank in range(2)]
        optimizer.zero_grad()
        (model(torch.cat(x)) - 1).square().mean().backward()
        optimizer.step()
    torch.testing.assert_close(torch.tensor(workspace.model()["weight"]), model.weight, atol=1e-6, rtol=0)


@pytest.mark.parametrize(
    "victim", ["worker", pytest.param("server-0.pem", marks=slow), pytest.param("server-1.pem", marks=slow)]
)
def test_all_ranks_continue_from_the_script_s_checkpoint(workspace, victim):
    launcher = start_paused(workspace, "--servers 2 --restarts 2")
    if victim == "worker":
        kill_rank_1(workspace)
    else:
        os.kill(children(launcher, victim)[0], signal.SIGKILL)
    assert "all workers start again" in launcher.finish().stderr
    assert starts(workspace) == [["0 0", "8 1"]] * 2
    assert_matches_one_process(workspace)


@slow
@pytest.mark.parametrize(
    "flags",
    [
        "--mode diloco --sync-every 2",
        "--mode async",
        "--mode fedavg --sync-every 2 --servers 2",
    ],
)
def test_outside_sync_the_servers_take_the_weights_of_the_script_s_checkpoint(workspace, flags):
    launcher = start_paused(workspace, f"{flags} --restarts 1")
    step, weights, state = torch.load(workspace.path / "checkpoint.pt")
    state["param_groups"][0]["lr"], weights["bias"] = 0, torch.full((50,), 7.0)
    torch.save((step, weights, state), workspace.path / "checkpoint.pt")
    kill_rank_1(workspace)
    launcher.finish()
    assert starts(workspace) == [["0 0", "8 1"]] * 2
    assert workspace.model()["bias"] == pytest.approx(7, abs=0.01)


@slow
def test_the_run_fails_when_a_worker_has_no_restarts_left(workspace):
    launcher = start_paused(workspace, "--restarts 0")
    kill_rank_1(workspace)
    assert "worker 1" in launcher.finish(5).stderr


@slow
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize("flags", ["--mode sync", "--mode diloco --sync-every 2"])
def test_a_stopped_run_resumes(workspace, flags, stop):
    launcher = start_paused(workspace, flags)
    processes = children(launcher)
    launcher.send_signal(stop)
    stopped = launcher.finish(code=None)
    if stop == signal.SIGTERM and "diloco" not in flags:
        assert "starts over unless it loads its own checkpoint; resume with: " in stopped.stderr
    until(lambda: not any(map(is_running, processes)))
    resume = ["windlass", "train", "--resume", "run", "--", torch_python(), "-m", "windlass", "script.py"]
    workspace.run(*resume)
    assert starts(workspace) == [["0 0", "8 0"]] * 2
    if "diloco" not in flags:
        assert_matches_one_process(workspace)
    assert "has already finished" in workspace.run(*resume, code=2).stderr


@slow
@pytest.mark.parametrize("flags", ["--mode sync", "--mode diloco --sync-every 2"])
def test_join_restarts_the_ranks_on_all_nodes(workspace, flags):
    command = f"windlass join run --host 127.0.0.1 --workers 2 --restarts 1 {flags} --".split()
    command += [torch_python(), "-m", "windlass", prepare(workspace)]
    nodes = [workspace.start(*command, env={"WINDLASS_RANK": rank}) for rank in "01"]
    nodes[1].until((workspace.path / "paused").exists)
    kill_rank_1(workspace)
    for node in nodes:
        node.finish()
    assert starts(workspace) == [["0 0", "8 1"]] * 2
    if "diloco" not in flags:
        assert_matches_one_process(workspace)


@pytest.mark.parametrize(
    ("flags", "steps"), [pytest.param("--mode sync", 11, marks=slow), ("--mode diloco --sync-every 2", 5)]
)
def test_top_and_the_dashboard_show_the_run(tmp_path, flags, steps):
    with Dashboard(tmp_path) as dashboard:
        launcher = dashboard.start_run(
            "run", f"--workers 2 {flags}", torch_python(), "-m", "windlass", prepare(dashboard)
        )
        launcher.until((tmp_path / "paused").exists)

        def top():
            return json.loads(dashboard.run("windlass", "top", "runs/run", "--once", "--json").stdout)

        until(lambda: top()["steps"] == steps)
        until(
            lambda: any(worker["waits"].startswith("worker 1") for worker in dashboard.api("run")["workers"])
        )
        live = dashboard.api("run")
        assert live["is_live"] and live["steps"] == steps and live["curve"][-1]["loss"] > 0
        until(lambda: all(worker["bytes_up"] > 0 for worker in dashboard.api("run")["workers"]))
        refusal = dashboard.run("windlass", "checkpoint", "now", "runs/run", code=2)
        assert "save checkpoints in the script" in refusal.stderr
        (tmp_path / "pause").unlink()
        launcher.finish()
        until(lambda: dashboard.api("run")["phase"] == "done")
