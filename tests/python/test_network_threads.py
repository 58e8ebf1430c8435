"""The number of network threads changes no result."""

import os
import signal
from pathlib import Path

import pytest

SCRIPT = """
import os, pathlib, time, numpy as np, windlass
run = windlass.join({"w": np.zeros(400_000, np.float32)}, examples=1)
names = [path.read_text() for path in pathlib.Path("/proc/self/task").glob("*/comm")]
print("lanes:", names.count("windlass-lane\\n"))
for epoch in windlass.epochs(8):
    (w,) = run.arrays()
    if windlass.rank() == 1 and os.path.exists(f"hold-{epoch}"):
        print(f"holding {epoch} in {os.getpid()}", flush=True)
        while os.path.exists(f"hold-{epoch}"):
            time.sleep(0.02)
    run.share([0.9 * w + np.random.default_rng([epoch, windlass.rank()]).random(w.shape, np.float32)], 1)
run.finish()
"""


def child_named(launcher, name):
    files = Path(f"/proc/{launcher.pid}/task").glob("*/children")
    children = [child for file in files for child in file.read_text().split()]
    return next(int(child) for child in children if name in Path(f"/proc/{child}/cmdline").read_text())


@pytest.mark.ci
@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="needs /proc")
@pytest.mark.parametrize("mode", ["sync", pytest.param("fedavg", marks=pytest.mark.slow)])
def test_four_threads_give_the_model_of_one_despite_a_killed_worker_and_server(workspace, mode):
    flags = f"--mode {mode} --workers 2 --servers 2 --replicas 1 --no-shared-memory --restarts 2 --"
    arguments = [*flags.split(), *workspace.write(SCRIPT)]

    def start(run, threads):
        environment = {"WINDLASS_NETWORK_THREADS": threads}
        return workspace.start("windlass", "train", "--run-dir", run, *arguments, env=environment)

    start("one", "1").finish()
    holds = [workspace.path / f"hold-{epoch}" for epoch in (3, 6)]
    for hold in holds:
        hold.touch()
    launcher = start("run", "4")
    launcher.until(
        lambda: (workspace.path / "run/logs/worker-1.log").exists() and "holding 3" in workspace.log(1)
    )
    os.kill(int(workspace.log(1).split("holding 3 in")[1].split()[0]), signal.SIGKILL)
    holds[0].unlink()
    launcher.until(lambda: "holding 6" in workspace.log(1) and len(workspace.events("replicated")) == 2)
    os.kill(child_named(launcher, "server-1"), signal.SIGKILL)
    holds[1].unlink()
    launcher.finish()
    assert "lanes: 0" in workspace.log(1, "one") and "lanes: 4" in workspace.log(1)
    assert workspace.model()["w"].tobytes() == workspace.model("one")["w"].tobytes()


def test_an_invalid_number_is_rejected_before_the_script_starts(workspace):
    done = workspace.run("windlass", "train", "--", "false", code=2, env={"WINDLASS_NETWORK_THREADS": "0"})
    assert "use a number from 1 to 16" in done.stderr
