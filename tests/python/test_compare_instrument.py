"""Checks what `windlass compare` measures against what the workloads know themselves."""

import itertools
from pathlib import Path

import blobs
import pytest
import ranks
from interpreters import torch_python
from workspace import requires

pytestmark = pytest.mark.ci

SCRIPT = Path(__file__).with_name("measured_script.py")
PARAMETERS = 60_001


def compare(workspace, flags, *command):
    """Returns the output on one line, the report, and the run of each row."""
    flags = f"--out out {flags}".split()
    done = workspace.run("windlass", "compare", *flags, *command, env=ranks.ENVIRONMENT)
    report = workspace.json("out/report.json")
    return " ".join(done.stdout.split()), report, {mode["name"]: mode["runs"][0] for mode in report["modes"]}


def assert_same_model(workspace, *runs):
    assert len({(workspace.path / run["directory"] / "model.safetensors").read_bytes() for run in runs}) == 1


def test_a_built_in_model_ties_with_itself_and_its_clock_starts_after_loading(workspace):
    blobs.write(workspace.path / "blobs")
    flags = f"{blobs.FLAGS} --modes sync,again=sync --workers 2 --batch-size 50 --epochs 1 --no-baselines"
    output, _, runs = compare(workspace, flags)
    assert_same_model(workspace, *runs.values())
    assert (
        output.count(f"{runs['sync']['at_end']['accuracy']:.2%}") == 2 and "ends with the best" not in output
    )
    for run in runs.values():
        assert run["at_end"]["gradient_evaluations"] == blobs.TRAIN and run["at_target"]
        joins = [
            e["at_us"] for e in workspace.events("membership", run["directory"]) if "joined" in e["what"]
        ]
        last_push = max(push["at_us"] for push in workspace.events("applied", run["directory"]))
        assert run["at_end"]["seconds"] <= (last_push - max(joins)) / 1e6


@requires("torch")
@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("join", marks=pytest.mark.slow),
        "plain",
        pytest.param("ddp", marks=pytest.mark.slow),
        pytest.param("ddp-slices", marks=pytest.mark.slow),
    ],
)
def test_a_script_is_measured_as_it_measures_itself(workspace, kind):
    flags = "--modes sync,again=sync,async,fedavg --workers 2" + " --sync-every 4" * (kind == "ddp-slices")
    python = [torch_python()] + ["-m", "windlass"] * (kind != "join")
    output, report, runs = compare(workspace, flags, "--", *python, SCRIPT, kind, "{run}")
    assert_same_model(workspace, runs["sync"], runs["again"])
    assert runs["sync"]["at_end"]["loss"] == runs["again"]["at_end"]["loss"]
    page = (workspace.path / "out/report.html").read_text()
    assert f"model {PARAMETERS:,} parameters" in page and "2 clients" in page and "lockstep" not in output
    assert len({run["initial_weights"] for run in runs.values()}) == 1
    assert not [
        text for text in report["warnings"] if "differ" in text or "same" in text or "Missing" in text
    ]
    for name, run in runs.items():
        files = sorted((workspace.path / run["directory"]).glob("output/*.json"))
        own, curve = [workspace.json(file) for file in files], run["curve"]
        assert [point["loss"] for point in curve] == pytest.approx([it["loss"] for it in own[0]["epochs"]])

        logged = next(event for event in workspace.events("metrics", run["directory"]) if not event["worker"])
        started = logged["at_us"] / 1e6 - curve[0]["seconds"]
        assert max(worker["ready"] for worker in own) < started, name
        assert started < min(worker["stepped"] for worker in own), name

        counts = [sum(worker["epochs"][epoch]["examples"] for worker in own) for epoch in range(3)]
        assert run["at_end"]["gradient_evaluations"] == counts[-1] == 144, name
        if name != "async":
            assert [point["gradient_evaluations"] for point in curve] == counts, name
        if len(own) > 1:
            # Every push has the whole model, and the counters are read just after the evaluation.
            uploads = [point["payload_bytes_up"] for point in (*curve, run["at_end"])]
            assert all(earlier <= later for earlier, later in itertools.pairwise(uploads))
            assert all(point["payload_bytes_up"] >= point["pushes"] * 4 * PARAMETERS > 0 for point in curve)


WAITING = """
import pathlib, sys, time, numpy as np, windlass
def events():
    return (pathlib.Path(sys.argv[1]).parent / "events.jsonl").read_text()
def wait_until(condition):
    while not condition():
        time.sleep(0.02)
run = windlass.join({"w": np.zeros(50_000)})
step = lambda: run.share([run.arrays()[0] + 1], examples=10)
"""


@pytest.mark.parametrize("flags", ["", "--metric loss --metric-pattern loss=(.+)"])
def test_an_evaluation_has_the_traffic_of_all_servers_at_that_moment(workspace, flags):
    report = 'print(f"loss={1 / steps}")' if flags else "windlass.log(test_loss=1 / steps)"
    source = f"""{WAITING}
wait_until(lambda: "started" in events())
for steps in 1, 5, 2:
    for _ in range(steps):
        step()
    wait_until(lambda: '"traffic"' in events())
    readings = events().count('"traffic"')
    {report}
    wait_until(lambda: events().count('"traffic"') > readings)
"""
    _, _, runs = compare(
        workspace, f"--modes async --workers 1 --servers 3 {flags} --", *workspace.write(source), "{run}"
    )
    found = [(point["gradient_evaluations"], point["payload_bytes_up"]) for point in runs["async"]["curve"]]
    assert found == [(10 * steps, pytest.approx(200_000 * steps, rel=0.01)) for steps in (1, 6, 8)]


@pytest.mark.parametrize(("finish", "examples"), [("", 50), ("run.finish()", 80)])
def test_a_result_stays_at_the_examples_that_its_model_has_seen(workspace, finish, examples):
    source = f"""{WAITING}
step()
wait_until(lambda: events().count('"applied"') >= [2, 5][windlass.rank()])
step(), step(), step()
wait_until(lambda: events().count('"applied"') == 8)
{finish}
windlass.log(accuracy=float(run.arrays()[0][0]) * 10)
"""
    flags = "--modes async --staleness-scaling none --workers 2 --servers 1 --no-baselines --"
    output, _, runs = compare(workspace, flags, *workspace.write(source), "{run}")
    (point,) = runs["async"]["curve"]
    assert (point["gradient_evaluations"], point["accuracy"]) == (examples, examples / 100)
    is_disclosed = (
        "last evaluated after 62% of its examples" in (workspace.path / "out/report.html").read_text()
    )
    assert is_disclosed == output.startswith("Async has no final") == (not finish)


@requires("torch")
def test_collectives_in_every_step_are_reported_as_lockstep(workspace):
    source = SCRIPT.read_text().replace("time.sleep(args.pause)", "torch.distributed.barrier()")
    python, script = workspace.write(source)
    output, _, _ = compare(
        workspace,
        "--modes async --workers 2 --no-baselines --",
        python,
        "-m",
        "windlass",
        script,
        "ddp",
        "{run}",
    )
    assert "keep the workers of async in lockstep" in output


@requires("torch")
def test_workers_that_train_on_the_same_data_are_reported(workspace):
    python, script = workspace.write(SCRIPT.read_text().replace("in loader:", "in [(x, y)]:"))
    command = python, "-m", "windlass", script, "plain", "{run}"
    _, report, _ = compare(workspace, "--modes sync --workers 2 --no-baselines --", *command)
    assert any("[identical-batches]" in text for text in report["warnings"])
