"""Named rows in `windlass compare`, and the ε of private ones."""

import csv
import re

import blobs
import pytest

pytestmark = pytest.mark.ci

COMMON = f"{blobs.FLAGS} --workers 1 --clients 10 --batch-size 100 --rounds 2 --no-baselines --out out"


@pytest.fixture
def compare(workspace):
    blobs.write(workspace.path / "blobs")
    return lambda flags, code=0: workspace.run("windlass", "compare", *f"{COMMON} {flags}".split(), code=code)


def rows_in(workspace, directory):
    return {row["name"]: row for row in workspace.json(f"{directory}/report.json")["modes"]}


def lines_of(path):
    return list(csv.DictReader(path.read_text().splitlines()))


def test_a_named_row_has_its_own_settings_runs_and_name_in_every_report(workspace, compare):
    flags = "--modes fedavg,robust=fedavg --cohort 5 --seeds 2 --set robust:aggregate"
    compare(f"{flags}=median")
    page = (workspace.path / "out/report.html").read_text()
    assert "median in robust" in page and "mode fedavg" in page
    workspace.run("windlass", "report", "out", "--out", "again")
    for out in "out", "again":
        rows = rows_in(workspace, out)
        assert {name: len(row["runs"]) for name, row in rows.items()} == {"fedavg": 2, "robust": 2}
        assert len({row["runs"][0]["at_end"]["loss"] for row in rows.values()}) == 2
        for file in "report.csv", "curves.csv", "clients.csv":
            assert {line["label"] for line in lines_of(workspace.path / out / file)} == set(rows)
        page = (workspace.path / out / "report.html").read_text()
        assert "robust</th>" in page and "ε" not in page

    assert compare(f"{flags}=median").stderr.count("(cached)") == 4
    assert re.findall(r"(\w+) at lr .*\(cached\)", compare(f"{flags}=trimmed:1").stderr) == ["fedavg"] * 2


@pytest.mark.slow
def test_learning_rates_apply_to_the_row_that_they_name(workspace, compare):
    compare("--modes a=fedavg,b=fedavg --cohort 5 --lr 0.1 --set b:lr=auto --grid 0.3 --mode-lrs a=0.2")
    *untuned, tuned = workspace.json("out/report.json")["modes"]
    assert [(row["name"], row["rate"], row["tuning"]) for row in untuned] == [
        ("a", 0.1, None),
        ("a", 0.2, None),
    ]
    workspace.run("windlass", "report", "out", "--out", "again")
    assert rows_in(workspace, "again")["b"]["tuning"] == tuned["tuning"] is not None


@pytest.mark.slow
def test_a_report_does_not_average_over_two_versions_of_a_rule(workspace, compare):
    for seed in 1, 2:
        workspace.write(f"def pick(model, updates, state): return updates[{seed}].parameters", "rule.py")
        compare(f"--modes a=fedavg --cohort 5 --set a:aggregate=rule.py:pick --seed {seed}")
    workspace.run("windlass", "report", "out", "--out", "again")
    assert len(workspace.json("again/report.json")["modes"]) == 2


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--modes a=fedavg,a=sync", "lists a twice"),
        ("--modes fedavg=nova", "is a mode"),
        ("--modes ../a=fedavg", "invalid row name"),
        ("--modes =fedavg", "invalid row name"),
        ("--modes a=b=fedavg", "unknown mode"),
        ("--modes a=fedavg --set fedavg:proximal=1", "the rows are called a"),
        ("--modes a=fedavg --mode-lrs b=1", "not in `--modes`"),
        ("--modes fedavg,a=sync --set a:proximal=1", "does not apply"),
        ("--modes fedavg,a=fedavg --set a:dp-clip=1 --dp-epsilon 8", "--scale none"),
    ],
)
def test_invalid_rows_are_rejected(compare, flags, message):
    assert message in compare(flags, code=2).stderr


def test_a_sweep_plots_accuracy_over_epsilon_next_to_a_row_without_privacy(workspace, compare):
    rows = "--modes fedavg,private=fedavg --set private:dp-clip=0.3"
    done = compare(f"{rows} --vary dp-epsilon=2,8 --fraction 0.5 --scale none")
    assert len(list(workspace.path.glob("out/runs/*"))) == 3
    assert re.search(
        r"=2, .* fedavg without privacy, and .* private with ε = 2.00", " ".join(done.stdout.split())
    )
    assert "Figure 1. Final accuracy vs. dp-epsilon" in (workspace.path / "out/report.html").read_text()
    workspace.run("windlass", "report", "out", "--vary", "dp-epsilon", "--out", "again")
    for file in "out/report.csv", "out/sweep.csv", "again/sweep.csv":
        lines = [line for line in lines_of(workspace.path / file) if line["epsilon"]]
        spent = {(line["mode"], line["sweep_value"]): float(line["epsilon"]) for line in lines}
        assert spent == pytest.approx({("private", "2"): 2, ("private", "8"): 8}, abs=0.01)
    (run,) = rows_in(workspace, "out")["private"]["runs"]
    assert run["privacy"] == pytest.approx(workspace.summary(run["directory"])["privacy"])
    warnings = " ".join(workspace.json("out/report.json")["warnings"])
    assert "Runs of fedavg have no client-level privacy" in warnings
    assert "spend more in total" in warnings and "same conditions" not in warnings
