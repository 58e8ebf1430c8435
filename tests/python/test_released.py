"""The Python API and the interrupted runs of released versions keep working. See tests/released/README.md."""

import csv
import importlib.util
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from interpreters import torch_python

RELEASED = Path(__file__).parents[1] / "released"


def needs(*modules):
    """Skips a test unless these modules are installed, without the cost of importing them."""
    missing = [module for module in modules if importlib.util.find_spec(module) is None]
    return pytest.mark.skipif(bool(missing), reason=f"needs {', '.join(missing)}")


def run(command, directory):
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def scripts(tmp_path):
    """A writable copy of the interrupted runs."""
    return shutil.copytree(RELEASED / "09acf24/scripts", tmp_path / "scripts")


def read_events(run_dir):
    return [json.loads(line) for line in (run_dir / "events.jsonl").read_text().splitlines()]


def resume(run_dir, *arguments):
    """Resumes a run to its end and checks that it did not start over. Returns its summary and its output."""
    old_summary, old_events = json.loads((run_dir / "summary.json").read_text()), read_events(run_dir)
    latest = max(event["number"] for event in old_events if event["event"] == "checkpoint")
    manifest = (run_dir / f"checkpoints/checkpoint-{latest:08}/manifest").read_text()
    saved_steps = json.loads(manifest.partition("\n")[2])["steps"]
    output = run(["windlass", "train", "--resume", run_dir.name, *arguments], run_dir.parent)
    summary, events = json.loads((run_dir / "summary.json").read_text()), read_events(run_dir)

    assert summary["completed"]
    # Only the first launch of a run has a startup time.
    assert old_summary.keys() - summary.keys() <= {"startup_s"}
    assert events[: len(old_events)] == old_events
    new_events = events[len(old_events) :]
    assert [event["checkpoint"] for event in new_events if event["event"] == "restored"] == [latest]
    assert min(event["step"] for event in new_events if event["event"] == "applied") == saved_steps
    return summary, output


def assert_same_model(run_dir):
    from safetensors.numpy import load_file

    found, expected = load_file(run_dir / "model.safetensors"), load_file(f"{run_dir}.end.safetensors")
    assert found.keys() == expected.keys()
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], rtol=0, atol=1e-4, err_msg=name)


@needs("torch", "keras", "jax")
@pytest.mark.parametrize("release", sorted(path.parent.name for path in RELEASED.glob("*/python")))
@pytest.mark.ci
def test_public_names_and_parameters_still_exist(release, tmp_path):
    directory = RELEASED / release / "python"
    found = run([sys.executable, directory / "signatures.py"], tmp_path).splitlines()
    expected = (directory / "signatures.txt").read_text().splitlines()
    assert [line for line in expected if line not in found] == []


@needs("sklearn", "safetensors")
@pytest.mark.ci
def test_csv_run_resumes_to_the_same_model(scripts):
    from sklearn.datasets import load_wine

    wine = load_wine()
    with (scripts / "wine.csv").open("w", newline="") as file:
        rows = [[*row, label] for row, label in zip(wine.data.tolist(), wine.target.tolist(), strict=True)]
        csv.writer(file, lineterminator="\n").writerows([[*wine.feature_names, "label"], *rows])
    resume(scripts / "table")
    assert_same_model(scripts / "table")


@needs("torch", "safetensors")
@pytest.mark.ci
def test_sync_script_resumes_to_the_same_model(scripts):
    summary, _ = resume(scripts / "sync", "--", torch_python(), "train.py")
    assert summary["steps"] == 300
    assert_same_model(scripts / "sync")


@needs("torch")
@pytest.mark.ci
def test_diloco_script_resumes_and_learns(scripts):
    summary, output = resume(scripts / "diloco", "--", torch_python(), "train.py")
    assert summary["steps"] == 60
    assert float(re.search(r"^accuracy (\S+)$", output, re.MULTILINE)[1]) > 0.9


@needs("torch", "safetensors")
@pytest.mark.ci
def test_runs_with_categories_and_tables_resume_to_the_same_models_and_predictions(tmp_path):
    output = run(["bash", RELEASED / "6527de78/scripts/check.sh"], tmp_path)
    assert output.count("predictions agree") == 2


@needs("torch", "safetensors")
@pytest.mark.parametrize("part", ["runs", "federated"])
@pytest.mark.ci
def test_hashed_and_federated_runs_resume_to_the_same_models(part, tmp_path):
    run(["bash", RELEASED / "f2d4cbfb" / part / "check.sh"], tmp_path)


@pytest.fixture
def project(tmp_path):
    """A writable copy of the interrupted DDP, stream and Flower runs, and of the comparisons."""
    return shutil.copytree(RELEASED / "f2d4cbfb/scripts", tmp_path / "project")


@needs("torch", "safetensors")
@pytest.mark.parametrize("name", ["ddp-sync", "ddp-async"])
@pytest.mark.ci
def test_ddp_script_continues_from_its_own_checkpoint(project, name):
    script = torch_python(), "-m", "windlass", "ddp.py", f"{name}.pt"
    output = run(["windlass", "train", "--resume", name, "--", *script], project)
    assert re.findall(r"^epoch (\d)$", output, re.MULTILINE) == list("4567")
    if name == "ddp-sync":
        assert_same_model(project / name)


@needs("torch", "safetensors")
@pytest.mark.ci
def test_stream_resumes_to_the_same_model(project):
    resume(project / "stream", "--", torch_python(), "stream.py")
    assert_same_model(project / "stream")


@needs("flwr", "safetensors")
@pytest.mark.ci
def test_flower_app_resumes_to_the_same_model(project):
    app = sys.executable, "-m", "windlass.flower", "app", "--clients", "2", "--run-config", ""
    resume(project / "flower", "--", *app)
    assert_same_model(project / "flower")


def complete_comparison(out, *arguments):
    """Returns the directory of each row's run, after checking that the finished run is unchanged."""
    (finished,) = out.glob("runs/sync-*")
    before = read_events(finished)
    flags = f"--modes sync,async --workers 2 --servers 1 --no-baselines --out {out.name}".split()
    run(["windlass", "compare", *flags, *arguments], out.parent)
    runs = [mode["runs"][0] for mode in json.loads((out / "report.json").read_text())["modes"]]
    assert read_events(finished) == before and [run["outcome"] for run in runs] == ["completed"] * 2
    return [Path(run["directory"]).name for run in runs]


def test_comparison_reuses_its_finished_run(project):
    flags = "--data points.csv --epochs 2 --batch-size 16 --step-time const:50ms".split()
    assert complete_comparison(project / "compare-table", *flags) == ["sync-0.1-1", "async-0.1-1"]


@needs("torch")
@pytest.mark.ci
def test_comparison_of_a_ddp_script_is_reported_and_completed(project):
    run("windlass report compare-ddp --out report".split(), project)
    _, sync = json.loads((project / "report/report.json").read_text())["modes"]
    assert len(sync["runs"][0]["curve"]) == 8
    assert sync["runs"][0]["at_end"]["loss"] == pytest.approx(0.0168, abs=1e-4)
    complete_comparison(project / "compare-ddp", "--", torch_python(), "-m", "windlass", "ddp.py")


@needs("torch", "safetensors")
@pytest.mark.parametrize("mode", ["sync", "async", "fedavg"])
@pytest.mark.ci
def test_script_with_a_schedule_resumes_in_each_mode(mode, tmp_path):
    runs = shutil.copytree(RELEASED / "50f06f93/runs", tmp_path / "runs")
    output = run(["windlass", "train", "--resume", mode, "--", torch_python(), "train.py"], runs)
    assert "epoch 0" not in output and float(re.search(r"accuracy (\S+)", output)[1]) > 0.85
    if mode != "async":
        assert_same_model(runs / mode)


@needs("torch")
@pytest.mark.ci
def test_ddp_script_with_running_statistics_resumes_in_async(tmp_path):
    scripts = shutil.copytree(RELEASED / "50f06f93/scripts", tmp_path / "scripts")
    script = torch_python(), "-m", "windlass", "ddp.py"
    output = run(["windlass", "train", "--resume", "ddp-async", "--", *script], scripts)
    assert re.findall(r"^epoch (\d)$", output, re.MULTILINE) == list("34567")
    assert float(re.search(r"accuracy (\S+)", output)[1]) > 0.85


@pytest.mark.parametrize(
    ("name", "rows"),
    [("libsvm", "new.libsvm"), pytest.param("partitioned", "new.parquet", marks=pytest.mark.slow)],
)
def test_run_on_a_table_resumes_to_the_same_predictions(name, rows, tmp_path):
    tables = shutil.copytree(RELEASED / "50f06f93/tables", tmp_path / "tables")
    resume(tables / name)
    found = run(["windlass", "predict", name, "--data", rows], tables).splitlines()
    found, expected = (
        np.loadtxt(lines, delimiter=",", skiprows=1) for lines in (found, tables / f"{name}.predictions.csv")
    )
    np.testing.assert_allclose(found, expected, rtol=0, atol=2e-4)


def test_finished_comparison_is_reported_with_the_same_results(tmp_path):
    output = run(["windlass", "report", RELEASED / "50f06f93/runs/comparison", "--out", "report"], tmp_path)
    assert all(rmse in output for rmse in ("0.2127", "0.2161", "0.5502"))


@needs("torch", "safetensors")
@pytest.mark.slow
def test_run_on_parquet_resumes_to_the_same_predictions(tmp_path):
    run(["bash", RELEASED / "50f06f93/runs/check.sh"], tmp_path)


@pytest.fixture
def runs(tmp_path):
    """A writable copy of the runs of 0.3.0."""
    return shutil.copytree(RELEASED / "957244ff/runs", tmp_path / "runs")


@needs("torch", "safetensors")
@pytest.mark.parametrize(
    ("name", "script", "steps"),
    [
        # The rounds of DiLoCo span the ends of epochs, and count the step of each optimizer.
        ("diloco-plain", "plain.py", 13),
        ("diloco-two-optimizers", "two_optimizers.py", 34),
        ("fedavg-bfloat16", "half.py", 5),
    ],
)
@pytest.mark.ci
def test_script_with_local_steps_resumes_to_the_same_model(runs, name, script, steps):
    summary, _ = resume(runs / name, "--", torch_python(), script)
    assert summary["steps"] == steps
    assert_same_model(runs / name)


@needs("torch")
@pytest.mark.parametrize("name", ["async-local-steps", "async-balance"])
@pytest.mark.ci
def test_async_script_resumes_and_learns(runs, name):
    output = run(["windlass", "train", "--resume", name, "--", torch_python(), "plain.py"], runs)
    restored = [event["checkpoint"] for event in read_events(runs / name) if event["event"] == "restored"]
    assert restored[-1] == 3
    assert json.loads((runs / name / "summary.json").read_text())["examples"] == 1600
    assert float(re.search(r"accuracy (\S+)", output)[1]) > 0.9


def test_run_with_dates_and_hashed_test_rows_resumes_to_the_same_predictions(runs):
    resume(runs / "table")
    found = run(["windlass", "predict", "table", "--data", "points.csv"], runs).splitlines()
    found, expected = (
        np.loadtxt(lines, delimiter=",", skiprows=1) for lines in (found, runs / "table.predictions.csv")
    )
    np.testing.assert_allclose(found, expected, rtol=0, atol=2e-4)


def test_comparison_gains_a_mode_and_reuses_its_finished_run(runs):
    flags = "--data points.csv --drop-column Day --model mlp:2-2 --epochs 1 --batch-size 25".split()
    (finished,) = (runs / "comparison/runs").iterdir()
    assert complete_comparison(runs / "comparison", *flags)[0] == finished.name
