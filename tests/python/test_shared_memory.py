"""Workers reach the servers of their own node through shared memory, with the results of QUIC."""

import contextlib
import os
import random
import signal
import sys
import time
from pathlib import Path

import pytest
from workspace import can_create_namespaces, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems use QUIC")

SHORT = "--model softmax --epochs 0.1 --workers 2"


def start(workspace, run, flags, prefix=()):
    return workspace.start(*prefix, "windlass", "train", "--run-dir", run, *flags.split())


def model(workspace, run):
    return (workspace.path / run / "model.safetensors").read_bytes()


def children(process):
    found = []
    for thread in os.listdir(f"/proc/{process.pid}/task"):
        # Threads come and go.
        with contextlib.suppress(OSError):
            found += Path(f"/proc/{process.pid}/task/{thread}/children").read_text().split()
    return sorted(map(int, found))


def shared_mappings(pid):
    lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    return {line.split(maxsplit=5)[5] for line in lines if " rw-s " in line}


@pytest.mark.parametrize(
    "flags",
    [
        SHORT,
        "--epochs 0.02 --mode async --workers 1 --push-codec int8 --pull-codec int8",
        "--model softmax --mode fedavg --clients 100 --rounds 2 --workers 2",
    ],
)
def test_concurrent_runs_give_the_model_of_quic(workspace, flags):
    runs = {"a": flags, "b": flags, "quic": f"{flags} --no-shared-memory"}
    processes = [start(workspace, *run) for run in runs.items()]
    assert ["in shared memory" in process.finish().stdout for process in processes] == [
        True,
        True,
        False,
    ]
    assert model(workspace, "a") == model(workspace, "b") == model(workspace, "quic")
    summary = workspace.summary("a")
    assert summary["shared_memory_bytes"] > summary["wire_bytes_down"]


def test_emulated_clusters_use_quic(workspace):
    start(workspace, "run", f"{SHORT} --link-rate 1gbit").finish()
    workspace.run(*f"windlass compare --modes sync --no-baselines --out out {SHORT}".split())
    (compared,) = workspace.path.glob("out/runs/*")
    assert [workspace.summary(run)["shared_memory_bytes"] for run in ("run", compared)] == [0, 0]


def test_a_server_that_cannot_allocate_a_window_uses_quic(workspace):
    start(workspace, "run", f"{SHORT} --servers 1", prefix=["prlimit", "--fsize=3000000"]).finish()
    assert workspace.summary()["shared_memory_bytes"] == 0
    assert workspace.log(0).count("using QUIC instead of shared memory") == 1


@pytest.mark.ci
@pytest.mark.parametrize(
    "seed",
    [
        1,
        pytest.param(2, marks=pytest.mark.slow),
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 13)),
    ],
)
def test_any_process_can_be_killed_and_no_memory_has_a_name(workspace, seed):
    flags = "--model softmax --epochs 1 --workers 2 --checkpoint-every 100steps"
    start(workspace, "quic", f"{flags} --no-shared-memory").finish()
    launcher = start(workspace, "run", f"{flags} --step-time const:10ms")
    launcher.until(lambda: workspace.events("checkpoint"))
    before = children(launcher)
    assert [shared_mappings(pid) for pid in before] == [{"/memfd:windlass (deleted)"}] * 4
    time.sleep(random.Random(seed).uniform(0, 0.5))
    os.kill(before[seed % 4], signal.SIGKILL)
    (restarted,) = until(lambda: set(children(launcher)) - set(before))
    until(lambda: shared_mappings(restarted))
    launcher.finish()
    assert model(workspace, "run") == model(workspace, "quic")
    assert not any(Path(f"/proc/{pid}").exists() for pid in [*before, restarted])


def test_chunks_that_wait_in_shared_memory_for_a_slow_worker_give_the_mean_of_quic(workspace):
    script = """
    import time, numpy as np, windlass
    run = windlass.join({"w": np.zeros(1_000_003, np.float32)}, examples=1)
    for step in range(3):
        time.sleep(0.2 * (step == windlass.rank()))
        (w,) = run.arrays()
        update = np.random.default_rng([step, windlass.rank()]).random(w.shape, np.float32)
        run.share([w + update], 1 + windlass.rank())
    run.finish()
    """
    workspace.train(script, "--workers 3 --servers 1")
    workspace.train(script, "--workers 3 --servers 1 --no-shared-memory", run="quic")
    assert model(workspace, "run") == model(workspace, "quic")


@pytest.mark.ci
@pytest.mark.skipif(not can_create_namespaces(), reason="needs root on Linux, and iproute2")
def test_quic_sends_large_datagrams_on_a_loopback_like_that_of_macos(workspace):
    script = 'ip link set lo up mtu 16384; "$@"; cat /proc/net/dev'
    prefix = "unshare", "--net", "sh", "-ec", script, "sh"
    output = start(workspace, "run", f"{SHORT} --no-shared-memory", prefix).finish().stdout
    size, packets = map(int, output.rpartition("lo:")[2].split()[:2])
    assert size / packets > 2000
