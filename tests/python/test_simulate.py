"""With `--simulate`, the training is real, but the clock and the order of arrival are computed."""

import csv
import re
import sys

import pytest
from workspace import requires

pytestmark = pytest.mark.ci
slow = pytest.mark.slow

BUILT_IN = "--model mlp:784-32-10 --epochs 0.2 --seed 1"
CLUSTER = "--simulate --workers 3 --step-time exp:20ms --link-rate 20mbit"
# JITTER makes the workers' real speeds differ from run to run. The model is large enough for overlap.
SCRIPT = """
import os, random, sys, time, torch, torch.distributed as dist, windlass
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
torch.manual_seed(0)
x = torch.randn(96, 600)
data, sampler = TensorDataset(x, x[:, :2].argmax(1)), None
model = net = torch.nn.Sequential(torch.nn.Linear(600, 500), torch.nn.ReLU(), torch.nn.Linear(500, 2))
if "ddp" in sys.argv:
    dist.init_process_group("gloo")
    model, sampler = torch.nn.parallel.DistributedDataParallel(net), DistributedSampler(data)
optimizer = torch.optim.SGD(net.parameters(), lr=0.01, momentum=0.9)
loader = DataLoader(data, batch_size=4, sampler=sampler, shuffle=sampler is None)
for epoch in range(3):
    for inputs, labels in loader:
        time.sleep(random.SystemRandom().random() * float(os.environ.get("JITTER", 0)))
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        optimizer.step()
        if "collectives" in sys.argv:
            dist.all_reduce(loss.detach())
    with torch.no_grad():
        print("loss", torch.nn.functional.cross_entropy(net(x), data.tensors[1]).item())
"""
JITTER = {"JITTER": "0.02"}


def train(workspace, flags, run="run", script=(), **options):
    command = ["--", *script] if script else []
    return workspace.run("windlass", "train", "--run-dir", run, *flags.split(), *command, **options)


def script_of(workspace, *arguments, source=SCRIPT):
    python, script = workspace.write(source)
    return [python, "-m", "windlass", script, *arguments]


def model_of(workspace, run):
    return (workspace.path / run / "model.safetensors").read_bytes()


def result_of(workspace, run):
    summary = workspace.summary(run)
    names = "seconds", "pushes", "wire_bytes_up", "wire_bytes_down", "staleness_mean", "idle_share"
    return model_of(workspace, run), [summary[name] for name in names]


def text_of(result):
    return " ".join((result.stdout + result.stderr).split())


@slow
@requires("torch")
def test_an_async_comparison_is_the_same_idle_and_under_load(workspace):
    flags = f"{CLUSTER} --modes async --no-baselines --metric loss --out out --metric-pattern".split()
    command = ["windlass", "compare", *flags, r"loss (\S+)", "--", *script_of(workspace)]
    workspace.run(*command)
    (workspace.path / "out").rename(workspace.path / "idle")
    workspace.start(sys.executable, "-c", "while True: pass")
    workspace.run(*command, env=JITTER)
    for name in "report.csv", "curves.csv", "runs/async-1/model.safetensors":
        assert (workspace.path / "out" / name).read_bytes() == (workspace.path / "idle" / name).read_bytes()
    (run,) = workspace.json("out/report.json")["modes"][0]["runs"]
    seconds = [point["seconds"] for point in run["curve"]]
    # Each of the 24 steps of a worker sends 1.2 MB in both directions.
    assert len(seconds) == 3 and seconds == sorted(seconds) and 10 < seconds[-1] < 30
    assert run["staleness_mean"] > 1


@pytest.mark.first(1)
@pytest.mark.parametrize("is_script", [False, pytest.param(True, marks=requires("torch"))])
def test_sync_trains_the_model_of_a_real_run(workspace, is_script):
    flags, script = ("", script_of(workspace)) if is_script else (BUILT_IN, ())
    train(workspace, f"{flags} {CLUSTER}", "simulated", script)
    train(workspace, f"{flags} --workers 3", "real", script)
    assert model_of(workspace, "simulated") == model_of(workspace, "real")


@pytest.mark.first(1)
@pytest.mark.parametrize(
    "flags",
    [
        "--mode sync --backup 1 --link-latency 10ms",
        "--mode async --in-flight 2 --optimizer momentum",
        pytest.param(
            "--mode ssp --staleness 1 --slow-workers 1 --push-codec topk:1% --pull-codec int8", marks=slow
        ),
        pytest.param("--mode batchsync --buffer 2 --server-link-rate 100mbit", marks=slow),
        "--mode fedavg --clients 100 --cohort 4 --ask 6 --client-dropout 0.1 --aggregate median",
        pytest.param("--mode fedbuff --clients 100 --buffer 2 --push-codec int8", marks=slow),
    ],
)
def test_a_built_in_model_repeats(workspace, flags):
    for run in "first", "second":
        train(workspace, f"{BUILT_IN} {CLUSTER} {flags}", run)
    assert result_of(workspace, "first") == result_of(workspace, "second")


@requires("torch")
@pytest.mark.parametrize(
    ("flags", "arguments"),
    [
        pytest.param("--mode async --in-flight 2", ["ddp", "collectives"], marks=slow),
        ("--mode diloco --sync-every 4 --in-flight 2 --link-rate 200mbit", []),
        pytest.param("--mode sync", ["ddp", "collectives"], marks=slow),
        pytest.param("--mode async --balance --slow-workers 1", [], marks=slow),
        pytest.param("--mode async --overlap", [], marks=slow),
        pytest.param("--mode ssp --staleness 1 --in-flight 2", [], marks=slow),
        pytest.param("--mode fedavg", ["ddp"], marks=slow),
    ],
)
def test_a_script_repeats_whatever_its_real_speed(workspace, flags, arguments):
    flags = f"--simulate --workers 2 --step-time exp:20ms {flags}"
    train(workspace, flags, "first", script_of(workspace, *arguments))
    train(workspace, flags, "second", script_of(workspace, *arguments), env=JITTER)
    assert result_of(workspace, "first") == result_of(workspace, "second")


@requires("torch")
@pytest.mark.parametrize(
    ("flags", "arguments", "step_s"),
    [
        # The exchange of 1.21 MB takes 104 ms, and starts after a third of the step.
        ("", [], 0.02 + 0.104),
        pytest.param("--no-overlap", [], 0.06 + 0.104, marks=slow),
        pytest.param("--slow-workers 1", [], 0.24, marks=slow),
        # All but the last layer is in DDP's last bucket.
        pytest.param("", ["ddp"], 0.06 + 0.104, marks=slow),
    ],
)
def test_a_step_of_a_script_in_sync_has_its_closed_form(workspace, flags, arguments, step_s):
    cluster = "--simulate --workers 2 --step-time const:60ms --link-rate 100mbit"
    train(workspace, f"{cluster} {flags}", script=script_of(workspace, *arguments))
    assert 1 / workspace.summary()["steps_per_s"] == pytest.approx(step_s, rel=0.03)


@pytest.mark.parametrize("flag", ["--simulate", ""])
def test_one_worker_pays_for_no_link(workspace, flag):
    flags = "--model softmax --epochs 0.01 --workers 1 --step-time const:10ms"
    done = train(
        workspace, f"{flags} --link-rate 100kbit --server-link-rate 100kbit --link-latency 1s {flag}"
    )
    assert "pays for no link" in done.stderr
    assert workspace.summary()["steps_per_s"] > 10


def test_a_measurement_on_one_worker_does_not_call_the_links_unused(workspace):
    output = text_of(train(workspace, f"{BUILT_IN} --simulate --workers 2 --link-rate 1gbit"))
    assert "simulating with `--step-time const:" in output and "pays for no link" not in output


def test_a_comparison_measures_one_step_time_and_labels_its_estimates(workspace):
    flags = f"{BUILT_IN} --simulate --modes sync,async --vary workers=1,2 --link-rate 1gbit --out out"
    output = text_of(workspace.run("windlass", "compare", *flags.split()))
    plans = [path.read_text() for path in workspace.path.glob("out/runs/*/plan.toml")]
    (step_time,) = {plan.split('step_time = "')[1].split('"')[0] for plan in plans}
    label = f"estimates for a cluster that was simulated with `--step-time {step_time}`"
    assert len(plans) == 3 and output.count("measuring the step time") == 1
    assert label in output and "too-few-cores" not in output
    assert label.replace("`", "<code>", 1).rstrip("`") in (workspace.path / "out/report.html").read_text()
    figures = list(workspace.path.glob("out/figures/*.svg"))
    assert figures and all("Estimate from a simulated cluster" in path.read_text() for path in figures)
    for name in "report.csv", "curves.csv", "sweep.csv":
        with (workspace.path / "out" / name).open() as file:
            assert {row["simulated"] for row in csv.DictReader(file)} == {"true"}
    again = text_of(workspace.run("windlass", "compare", *flags.split()))
    assert "measuring the step time" not in again and again.count("(cached)") == 3 and label in again
    workspace.run("windlass", "report", "out", "--out", "again")
    assert len(workspace.json("again/report.json")["modes"]) == 3


@slow
def test_the_winner_changes_at_the_bandwidth_that_the_report_gives(workspace):
    flags = "--model mlp:784-32-10 --epochs 2 --workers 4 --clients 4 --fraction 1 --local-steps 50"
    flags += " --simulate --modes sync,fedavg --step-time const:10ms --target 0.9 --no-baselines"
    flags += " --set sync:lr=0.4 --set fedavg:lr=0.1"

    def compare(mbit):
        command = f"windlass compare {flags} --link-rate {mbit:.0f}mbit --out {mbit:.0f}"
        output = text_of(workspace.run(*command.split()))
        modes = workspace.json(f"{mbit:.0f}/report.json")["modes"]
        return output, min(modes, key=lambda mode: mode["runs"][0]["at_target"]["seconds"])["name"]

    pattern = r"the fastest would be fedavg from 1mbit to (\S+)mbit and sync from (\S+)mbit"
    rates = re.search(pattern, compare(1000)[0]).groups()
    assert [compare(float(mbit))[1] for mbit in rates] == ["fedavg", "sync"]


def test_simulated_and_measured_runs_are_not_ranked_together(workspace):
    train(workspace, f"{BUILT_IN} {CLUSTER}", "simulated")
    train(workspace, BUILT_IN, "real")
    assert (
        "has simulated times"
        in workspace.run("windlass", "report", "simulated", "real", "--out", "both", code=2).stderr
    )
    assert "simulated run" in workspace.run("windlass", "train", "--resume", "simulated", code=2).stderr


@pytest.mark.parametrize(
    "flags",
    [
        "--replicas 1",
        "--membership elastic",
        "--checkpoint-every 10s",
        "--restarts 1",
        "--target 0.9",
        "--round-deadline 1s --mode fedavg",
        "--hosts elsewhere",
    ],
)
def test_what_cannot_be_simulated_is_rejected_by_name(workspace, flags):
    error = train(workspace, f"--simulate {flags}", code=2).stderr
    assert f"`--simulate` cannot be used with `{flags.split()[0]}" in error and "measuring" not in error


@requires("torch")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the memory")
def test_workers_that_cannot_fit_are_not_started(workspace):
    source = "import os\nopen(f'started-{os.getpid()}', 'w')\nballast = b'x' * 10**9" + SCRIPT
    flags = "--simulate --step-time const:1ms --workers 1000"
    error = train(workspace, flags, script=script_of(workspace, source=source), code=6).stderr
    assert "1,000 workers of" in error and "use fewer" in error
    assert len(list(workspace.path.glob("started-*"))) == 1


@slow
@requires("torch")
def test_a_run_does_not_continue_from_the_files_of_its_measurement(workspace):
    load = 'if os.path.exists("last.pt"):\n    net.load_state_dict(torch.load("last.pt"))\noptimizer ='
    source = SCRIPT.replace("optimizer =", load) + '    torch.save(net.state_dict(), "last.pt")'
    error = train(
        workspace, "--simulate --workers 1", script=script_of(workspace, source=source), code=3
    ).stderr
    assert "has continued from last.pt" in error and "repeat the run with `--step-time const:" in error


@slow
@requires("torch")
@pytest.mark.parametrize(
    ("flags", "arguments"),
    [("", []), pytest.param("", ["ddp"], marks=slow), pytest.param("--mode async", ["ddp"], marks=slow)],
)
def test_a_measurement_ends_before_the_first_checkpoint(workspace, flags, arguments):
    source = SCRIPT.replace("batch_size=4", "batch_size=2") + '    open("epochs.txt", "a").write("done ")'
    train(
        workspace, f"--simulate --workers 1 {flags}", script=script_of(workspace, *arguments, source=source)
    )
    assert (workspace.path / "epochs.txt").read_text().split() == ["done"] * 3
