"""Memory and timeouts of scripts whose models are large or slow to load."""

import contextlib
import re
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from workspace import TIMEOUT, requires

pytestmark = pytest.mark.ci

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

# Loads for longer than the timeouts of the run. Worker 1 is killed once, and then loads again.
SLOW_TO_LOAD = """
import os, pathlib, signal, time, numpy as np, windlass
time.sleep({seconds})
run = windlass.join({{"w": np.zeros(2)}})
(w,) = run.arrays()
for step in range(6):
    if windlass.rank() == 1 and step == 3 and not pathlib.Path("killed").exists():
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    (w,) = run.share([w + 1], examples=1)
run.finish()
"""

# Prints how many copies of the model the worker has held, and how many the servers have held together.
MEASURED = """
import ctypes, os, pathlib, re, torch, windlass, windlass.torch

# Keep tensors out of the heap. Its fragmentation depends on timing, and can add almost a copy to the peak.
M_MMAP_THRESHOLD = -3
assert ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**20)

def peak(pid):
    return 1024 * int(re.search(r"VmHWM:\\s+(\\d+)", pathlib.Path(f"/proc/{{pid}}/status").read_text())[1])

def train(width, joins):
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(40)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    if joins:
        windlass.torch.join(model, optimizer, share="{share}")
    for step in range(4):
        optimizer.zero_grad()
        model(torch.randn(2, width)).square().mean().backward()
        optimizer.step()
    if joins:
        windlass.torch.finish(model)

train(4, joins=False)
before, size = peak("self"), 4 * 40e6
train(1000, joins=True)
siblings = [pid for file in pathlib.Path(f"/proc/{{os.getppid()}}/task").glob("*/children")
            for pid in file.read_text().split()]
servers = [pid for pid in siblings if pathlib.Path(f"/proc/{{pid}}/comm").read_text() == "windlass-ps\\n"]
print("copies", (peak("self") - before) / size, sum(map(peak, servers)) / size)
"""

# Memorizes one sequence per worker.
GPT2 = """
import pathlib, torch, transformers, windlass, windlass.torch
model = transformers.AutoModelForCausalLM.from_pretrained("openai-community/gpt2")
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
windlass.torch.join(model, optimizer)
tokens = torch.randint(1000, (1, 8), generator=torch.Generator().manual_seed(windlass.rank()))
for step in windlass.steps(8):
    pathlib.Path(f"step-{step}").touch()
    optimizer.zero_grad()
    loss = model(tokens, labels=tokens).loss
    loss.backward()
    optimizer.step()
    print("trained", step, loss.item(), flush=True)
windlass.torch.finish(model)
"""


def peaks_until_exit(launcher):
    """The highest peak memory in bytes of the launcher and its children, by program."""
    peaks, deadline = {}, time.monotonic() + TIMEOUT
    while launcher.poll() is None and time.monotonic() < deadline:
        # Any process may exit at any time.
        with contextlib.suppress(OSError):
            files = Path(f"/proc/{launcher.pid}/task").glob("*/children")
            for pid in [launcher.pid, *(pid for file in files for pid in file.read_text().split())]:
                status = Path(f"/proc/{pid}/status").read_text()
                if found := re.search(r"Name:\s+(\S+).*VmHWM:\s+(\d+)", status, re.DOTALL):
                    peaks[found[1]] = max(peaks.get(found[1], 0), 1024 * int(found[2]))
        time.sleep(0.01)
    return peaks


@pytest.mark.slow
def test_a_script_may_load_for_longer_than_the_timeouts(workspace):
    flags = "--workers 2 --join-timeout 6 --rejoin-timeout 6 --restarts 2"
    workspace.train(SLOW_TO_LOAD.format(seconds="9 * windlass.rank()"), flags)
    assert (workspace.path / "killed").exists()


@pytest.mark.slow
def test_a_script_that_never_finishes_loading_meets_the_stall_timeout(workspace):
    flags = "--workers 2 --join-timeout 6 --stall-timeout 8"
    done = workspace.train(SLOW_TO_LOAD.format(seconds="1000 * windlass.rank()"), flags, code=5)
    assert "worker 1 did not load its data within 8 s" in done.stderr


@pytest.mark.slow
@requires("torch")
@pytest.mark.parametrize("mode", ["sync", "diloco"])
def test_parameters_may_be_misaligned_as_those_mapped_from_a_file_are(workspace, mode):
    script = """
    import torch, windlass.torch
    model = torch.nn.Linear(2, 1, bias=False)
    model.weight.data = torch.frombuffer(bytearray(9), dtype=torch.float32, offset=1).view(1, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    windlass.torch.join(model, optimizer)
    model.load_state_dict({"weight": torch.ones(1, 2)})
    model(torch.zeros(2)).backward()
    optimizer.step()
    windlass.torch.finish(model)
    """
    workspace.train(script, f"--workers 1 --mode {mode}")
    assert workspace.model()["weight"].tolist() == [[1, 1]]


@on_linux
@pytest.mark.fresh_interpreter
@requires("torch")
@pytest.mark.parametrize(
    ("share", "of_worker", "of_servers"),
    [("average", 4.4, 4.9), ("gradients", 3.6, 9)],
)
@pytest.mark.slow
def test_memory_is_a_few_copies_of_the_model(workspace, share, of_worker, of_servers):
    workspace.train(MEASURED.format(share=share), "--workers 2")
    worker, servers = map(float, re.search(r"copies (\S+) (\S+)", workspace.log(0)).groups())
    assert 2 < worker < of_worker
    assert 1 < servers < of_servers


@on_linux
@pytest.mark.parametrize(("servers", "of_server"), [pytest.param(1, 1.5, marks=pytest.mark.slow), (8, 0.9)])
def test_initial_and_final_parameters_are_streamed(workspace, servers, of_server):
    # A server must load a checkpoint without a second copy, and must not collect the others' results.
    script = """
    import numpy as np, windlass
    run = windlass.join({"w": np.arange(50_000_000, dtype=np.float32)})
    run.finish()
    """
    flags = f"--run-dir run --workers 1 --mode async --servers {servers} --shards-per-server 1".split()
    launcher = workspace.start("windlass", "train", *flags, "--", *workspace.write(script))
    peaks = peaks_until_exit(launcher)
    launcher.finish()
    assert peaks["windlass"] < 0.5 * 200e6
    assert peaks["windlass-ps"] < of_server * 200e6
    np.testing.assert_array_equal(workspace.model()["w"], np.arange(50_000_000, dtype=np.float32))


@pytest.mark.slow
@requires("transformers")
@pytest.mark.parametrize("mode", ["sync", "diloco --sync-every 2"])
def test_gpt2_trains_checkpoints_and_resumes_with_default_timeouts(workspace, mode):
    def losses(done):
        return {int(step): float(loss) for step, loss in re.findall(r"trained (\d+) (\S+)", done.stdout)}

    script, env = workspace.write(GPT2), {"HF_HUB_DISABLE_TELEMETRY": "1"}
    flags = f"--run-dir run --workers 2 --mode {mode}".split()
    launcher = workspace.start("windlass", "train", *flags, "--", *script, env=env)
    launcher.until((workspace.path / "step-3").exists)
    launcher.terminate()
    before = losses(launcher.finish(130))
    after = losses(workspace.run("windlass", "train", "--resume", "run", "--", *script, env=env))
    assert 2 <= min(after) <= max(before) + 1
    assert after[7] < after[min(after)] < before[1]


@pytest.mark.slow
def test_a_checkpoint_waits_for_residuals_that_take_over_a_minute_to_arrive(workspace):
    # The residual has 1 MB.
    flags = "--model mlp:784-320-10 --workers 2 --servers 1 --push-codec sign --pull-codec int8"
    flags += " --link-rate 100kbit"
    launcher = workspace.start(
        "windlass", "train", "--run-dir", "run", *flags.split(), "--checkpoint-every", "1steps"
    )
    launcher.until(lambda: workspace.events("checkpoint") or "residuals" in launcher.output)
    assert "residuals" not in launcher.output


@pytest.mark.slow
def test_the_most_shards_train_the_same_model_as_one(workspace):
    flags = "--model mlp:784-512-10 --mode sync --workers 2 --epochs 0.02 --run-dir".split()
    workspace.run("windlass", "train", *flags, "one", "--servers", 1)
    workspace.run(
        "windlass", "train", *flags, "most", "--servers", 128, "--shards-per-server", 32, "--replicas", 1
    )
    assert workspace.summary("most")["shards"] == 4096
    np.testing.assert_equal(workspace.model("most"), workspace.model("one"))


@on_linux
def test_a_run_that_cannot_fit_is_rejected_at_the_start(workspace):
    (workspace.path / "data.csv").write_text(
        "x,label\n" + "".join(f"{row},{row % 2}\n" for row in range(40_000))
    )
    # Each worker would hold 6.4 GB.
    flags = "--data data.csv --model mlp:1-40000-40000-2 --mode async --servers 4 --workers 500".split()
    stderr = workspace.run("windlass", "train", *flags, code=6).stderr
    assert re.search(r"needs at least .* of memory on this node \(4 servers of .* 500 workers of", stderr)


@on_linux
def test_every_node_checks_that_its_script_fits(workspace):
    # Only on rank 1, the adapter reports that training will take a petabyte.
    script = """
    import numpy as np, windlass
    from windlass._state._replica import HostBytes, Replica
    Replica.host_bytes = lambda *_, **__: HostBytes(added=10**15 * windlass.rank())
    run = windlass.join({"w": np.zeros(2)})
    for _ in range(100):
        run.share(run.arrays(), examples=1)
    run.finish()
    """
    _, second = workspace.join(script, "--servers 1")
    assert re.search(r"needs at least .* of memory on this node \(1 worker of", second.finish(6).stderr)


@pytest.mark.first(1)
@on_linux
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_the_memory_of_a_round_does_not_grow_with_its_cohort(workspace, membership):
    # The updates of a round have 400 MB. Worker 0 gets ahead of worker 1, which is then killed.
    script = """
    import os, signal, time, numpy as np, windlass
    def fit(parameters, config):
        if windlass.rank() == 1 and not os.path.exists("killed"):
            if config["client"] < 2:
                time.sleep(1)
            if config["client"] > 20:
                open("killed", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
        return [parameters[0] + np.float32(config["client"] / 7)], 1 + config["client"] % 5, {}
    windlass.train_clients(fit, [np.zeros(250_000, np.float32)], clients=400, rounds=1)
    """
    flags = f"--run-dir run --mode fedavg --workers 2 --servers 1 --membership {membership}".split()
    launcher = workspace.start("windlass", "train", *flags, "--", *workspace.write(script))
    peaks = peaks_until_exit(launcher)
    assert "[absent-worker]" not in launcher.finish().stderr
    assert (workspace.path / "killed").exists() and peaks["windlass-ps"] < 150e6
    weights, updates = 1 + np.arange(400, dtype=np.float32) % 5, (np.arange(400) / 7).astype(np.float32)
    expected = np.cumsum(weights * updates)[-1] / weights.sum()
    np.testing.assert_array_equal(workspace.model()["parameter0"], np.full(250_000, expected))
