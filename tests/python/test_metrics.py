"""Ranks, stops and tunes runs by metrics other than accuracy."""

import csv

import numpy as np
import pytest
import ratings
from safetensors.numpy import load_file
from watching import Dashboard
from workspace import requires

pytestmark = pytest.mark.ci

# A name that is also a formula and an HTML tag.
NAME = "=<i>"
# The validation metric is lowest at a learning rate of 0.1. All other metrics are best at 0.01.
TUNED = """
import sys, numpy as np, windlass
off = lambda best: abs(np.log10(float(sys.argv[1]) / best))
metrics = {"accuracy": 1 - off(0.01) / 9, "val_loss": off(0.01), "=<i>": off(0.01) - 5, "val_=<i>": off(0.1)}
run = windlass.join({"w": np.zeros(4)}, evaluate=lambda _: metrics)
for step in windlass.steps(2):
    run.share([run.arrays()[0] + 1], examples=1)
run.finish()
"""
TORCHRUN = """
import torch, windlass
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(1, 4):
    model(torch.ones(3, 2)).mean().backward()
    optimizer.step()
    windlass.log(loss=9, f1=1)
    windlass.log(test_f1=step / 4, test_loss=step)
"""


def windlass(workspace, flags, *script, code=0):
    return workspace.run("windlass", *flags.split(), *(["--", *script] if script else []), code=code)


def read_csv(workspace, name):
    return list(csv.DictReader((workspace.path / name).read_text().splitlines()))


def write_clicks(workspace):
    """Writes data with rare positives, and returns the test AUC of ranking by its one feature."""
    rng = np.random.default_rng(0)
    (workspace.path / "clicks").mkdir()
    for name in "train", "test":
        slot = rng.integers(4, size=2000)
        label = rng.random(2000) < 0.01 * 2.5**slot
        file = workspace.path / f"clicks/{name}.csv"
        np.savetxt(file, np.c_[slot, label], "%d", ",", header="slot,label", comments="")
    return (np.sign(slot[label, None] - slot[~label]).mean() + 1) / 2


def test_rare_positives_show_their_auc_and_a_warning(tmp_path):
    with Dashboard(tmp_path) as workspace:
        auc = write_clicks(workspace)
        done = windlass(workspace, "train --data clicks --model mlp:1-2 --epochs 5 --run-dir runs/a")
        summary = workspace.summary("runs/a")
        assert (summary["metric"], summary["test_auc"]) == ("accuracy", pytest.approx(auc))
        assert f"test AUC {auc:.4f}" in " ".join(done.stdout.split())
        assert 'always predicts the majority class "0"' in done.stderr
        windlass(workspace, "report runs --out out")
        report = (workspace.path / "out/report.html").read_text()
        assert f"{auc:.4f}" in report and "learned nothing" not in report
        assert workspace.api("a")["evaluations"][-1]["metrics"] == {"auc": pytest.approx(auc)}
        for page in workspace.get("").decode(), workspace.get("runs/a").decode():
            assert "Test AUC" in page and f"{auc:.4f}" in page
        assert (
            "only accuracy, auc and loss"
            in windlass(workspace, "report runs --out out --metric f1", code=2).stderr
        )
        assert (
            "at most 1"
            in windlass(workspace, "report runs --out out --metric auc --target 75", code=2).stderr
        )


def test_a_comparison_by_auc_keeps_its_accuracy_fields(workspace):
    auc = pytest.approx(write_clicks(workspace))
    done = windlass(
        workspace,
        "compare --data clicks --model mlp:1-2 --modes fedavg --clients 3 --epochs 5 --metric auc --out out",
    )
    row, _ = read_csv(workspace, "out/report.csv")
    assert (row["metric"], float(row["end_metric"])) == ("auc", auc) and float(row["end_accuracy"]) > 0.9
    baselines = workspace.json("out/report.json")["baselines"]
    assert [(it["metric_value"], it["accuracy"] > 0.9) for it in baselines] == [(auc, True)] * 2
    assert "final AUC" in done.stdout


def test_a_run_with_tables_stops_below_its_target_and_exports_them(workspace):
    training, test = ratings.generate()
    ratings.write(workspace.path / "train.csv", training)
    ratings.write(workspace.path / "test.csv", test)
    flags = "--data train.csv --test-data test.csv --schedule constant --warmup 0"
    model = ratings.train(workspace, "long", f"{flags} --epochs 100000 --evaluate-every 3000 --target 0.6")
    summary = workspace.summary("long")
    assert summary["reason"] == "the target RMSE is reached"
    assert 0.6 > summary["test_metric"] == pytest.approx(model.rmse(test), rel=1e-5)
    ratings.train(workspace, "short", f"{flags} --epochs 0.1 --mode async")
    report = windlass(workspace, "report short long --target 0.6 --out out").stdout
    assert (
        report.startswith("Use sync: it reaches a test RMSE of 0.6")
        and f"{summary['test_rmse']:.4f}" in report
    )
    assert [bool(row["target_metric"]) for row in read_csv(workspace, "out/report.csv")] == [False, True]


def test_the_metric_chooses_the_best_model(workspace):
    source = """
    import pathlib, time, numpy as np, windlass
    def evaluate(arrays):
        pathlib.Path(f"seen-{arrays[0][0]:.0f}").touch()
        return {"accuracy": arrays[0][0] / 4, "mae": abs(arrays[0][0] - 1)}
    run = windlass.join({"w": np.zeros(4)}, evaluate=evaluate)
    for step in windlass.steps(4):
        while step == 2 and not pathlib.Path("seen-1").exists():
            time.sleep(0.01)
        run.share([run.arrays()[0] + 1], examples=1)
    run.finish()
    """
    done = workspace.train(source, "--workers 1 --evaluate-every 1 --metric mae")
    assert load_file(workspace.path / "run/best.safetensors")["w"][0] == 1
    assert "(selected on the test set" in done.stdout and workspace.summary()["test_metric"] == 3


def test_a_scripts_metric_tunes_in_its_direction_and_stays_text(workspace):
    flags = f"--modes sync --workers 1 --lr auto --grid 0.01,0.1,1 --metric {NAME}:min --target -3 --out out"
    done = windlass(workspace, f"compare {flags}", *workspace.write(TUNED), "{lr}")
    (row,) = read_csv(workspace, "out/report.csv")
    assert (row["rate"], row["metric"], row["target_metric"]) == ("0.1", f"'{NAME}:min", "-4")
    page = (workspace.path / "out/report.html").read_text()
    assert NAME not in page and "=&lt;i&gt; vs. time" in page and "flatters" not in done.stdout


@pytest.mark.first(1)
@pytest.mark.parametrize(("command", "code"), [("train", 0), ("compare --modes sync,async", 2)])
def test_an_unreported_metric_is_named(workspace, command, code):
    done = windlass(workspace, f"{command} --workers 1 --metric f1", *workspace.write(TUNED), "1", code=code)
    assert "no evaluation reported `f1`, only =<i>, accuracy" in done.stderr


@requires("torch")
def test_logged_test_metrics_take_precedence_over_training_metrics(workspace):
    python, script = workspace.write(TORCHRUN)
    done = windlass(
        workspace, "train --workers 1 --metric f1 --run-dir run", python, "-m", "windlass", script
    )
    assert "no effect" not in done.stderr
    for flags, expected in ("", [0.25, 0.5, 0.75]), ("--metric loss", [1, 2, 3]):
        windlass(workspace, f"report run --out out {flags}")
        assert [float(row["metric_value"]) for row in read_csv(workspace, "out/curves.csv")] == expected
