"""Tests the task, the defaults, the clients and the saved factors of models that train on tables."""

import csv
import io
import json
import shutil
import subprocess
import sys
import tomllib

import numpy as np
import pytest
from workspace import ROOT, requires

pytestmark = [pytest.mark.ci, requires("pandas", "safetensors")]


def windlass(workspace, command, code=0):
    return workspace.run("windlass", *command.split(), code=code)


def save(path, **columns):
    import pandas as pd

    pd.DataFrame(columns).to_csv(path, index=False)


def plan_of(workspace, run="run"):
    return tomllib.loads((workspace.path / run / "plan.toml").read_text())


def predictions(workspace, arguments, column):
    rows = csv.DictReader(io.StringIO(windlass(workspace, f"predict {arguments}").stdout))
    return np.array([float(row[column]) for row in rows])


def save_houses(path, rows=600):
    """Writes 40 correlated numbers and 40 mostly constant categories. The noise of the label is 4."""
    rng = np.random.default_rng(0)
    numbers = np.exp(rng.normal(0, 0.5, rows) + rng.normal(0, 0.5, (40, rows))).round(3)
    kinds = np.where(rng.random((40, rows)) < 0.85, "usual", rng.choice(list("abc"), (40, rows)))
    label = (100 + 30 * numbers[:8].mean(0) + 10 * (kinds[0] == "usual") + rng.normal(0, 4, rows)).round(2)
    save(path, label=label, **{f"c{n}": column for n, column in enumerate([*numbers, *kinds])})
    return label


@pytest.mark.first(1)
@pytest.mark.parametrize("flags", ["--mode sync", "--mode async", "--mode fedavg", "--model fm:8"])
def test_the_defaults_learn_a_wide_table(workspace, flags):
    label = save_houses(workspace.path / "a.csv")
    errors = windlass(workspace, f"train --run-dir run --data a.csv {flags}").stderr
    assert workspace.summary()["test_rmse"] < 0.4 * label.std() and "no-learning" not in errors


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param("--mode fedavg --partition column:city", marks=pytest.mark.slow),
        "--model fm:8 --mode fedavg",
        pytest.param("--model fm:8", marks=pytest.mark.slow),
    ],
)
def test_the_defaults_survive_a_city_that_is_an_outlier_in_every_column(workspace, flags):
    rng = np.random.default_rng(0)
    city, x = np.arange(1800) % 60, rng.normal(size=1800)
    sizes = {
        f"size{n}": (np.where(city == 0, 100, 1) * rng.lognormal(0, 0.3, 1800)).round(2) for n in range(12)
    }
    save(
        workspace.path / "a.csv",
        city=city,
        x=x.round(2),
        label=(x + rng.normal(0, 0.3, 1800)).round(2),
        **sizes,
    )
    windlass(workspace, f"train --run-dir run --data a.csv {flags}")
    assert workspace.summary()["test_rmse"] < 0.9


def test_an_item_whose_rating_is_missing_can_be_recommended(workspace):
    rows = [f"{user},{item},{(user + item) % 5}" for user in range(1, 9) for item in range(9)]
    (workspace.path / "a.csv").write_text("\n".join(["user,item,rating", "0,1,3", "0,2,", *rows]))
    windlass(workspace, "train --run-dir run --data a.csv --test-data a.csv --model mf:2 --epochs 1")
    items = {
        found["item"] for found in json.loads(windlass(workspace, "recommend run --user 0 --json").stdout)
    }
    assert items == set("02345678")


def test_a_comparison_starts_from_the_defaults_of_its_data(workspace):
    label = save_houses(workspace.path / "a.csv")
    flags = "--modes sync,fedavg --clients 3 --fraction 1 --epochs 8 --no-baselines"
    windlass(workspace, f"compare --data a.csv {flags} --out out")
    errors = [workspace.summary(run)["test_rmse"] for run in workspace.path.glob("out/runs/*")]
    assert len(errors) == 2 and max(errors) < 0.5 * label.std()


@pytest.mark.parametrize("model", ["linear", "mlp:2-3", "mf:2"])
def test_a_model_that_is_no_better_than_a_constant_gets_a_warning(workspace, model):
    users, items, labels = np.random.default_rng(0).integers([[30], [30], [3]], size=(3, 600))
    save(workspace.path / "a.csv", user=users, item=items, rating=labels)
    label = "" if model == "mf:2" else "--label-column rating"
    errors = windlass(workspace, f"train --data a.csv --model {model} {label} --lr 3 --epochs 2").stderr
    assert "[no-learning]" in errors


def test_stars_are_classes_or_numbers_as_the_user_says(workspace):
    users, items = np.random.default_rng(0).integers(20, size=(2, 2000))
    stars = (3 + np.sin(users) + np.cos(items)).round().astype(int)
    save(workspace.path / "a.csv", user=users, item=items, label=stars)
    for flags, model, classes in [
        ("--model fm:2", "fm:2", 5),
        ("--model fm:2 --metric rmse", "fm:2", 0),
        ("--task regression", "linear", 0),
        ("--model linear --task classification", "logistic", 5),
    ]:
        plan = tomllib.loads(windlass(workspace, f"plan --data a.csv {flags}").stdout)
        assert (plan["model"]["name"], len(plan["data"]["schema"]["classes"])) == (model, classes)
    windlass(
        workspace,
        "train --run-dir run --data a.csv --categorical 1-2 --model fm:2 --task regression --epochs 5",
    )
    assert np.abs(predictions(workspace, "run --data a.csv", "prediction") - stars).mean() < 0.3
    assert (
        "`--task` differs" in windlass(workspace, "train --resume run --task classification", code=2).stderr
    )


def test_clients_by_column_match_numpy(workspace):
    rng = np.random.default_rng(0)
    shop, x = rng.choice(3, 90, p=[0.6, 0.3, 0.1]), rng.normal(size=90).round(2)
    y = (x * (1 + shop) + shop).round(2)
    save(workspace.path / "a.csv", shop=[f"s{n}" for n in shop], x=x, label=y)
    flags = (
        "--mode fedavg --rounds 3 --local-epochs 4 --batch-size 90 --local-lr 0.2 --hash-bits 4 --scale none"
    )
    windlass(workspace, f"train --run-dir run --data a.csv --test-data a.csv --partition column:shop {flags}")
    assert plan_of(workspace)["clients"]["sizes"] == np.bincount(shop).tolist()
    inputs, targets, w = np.c_[np.ones(90), x], (y - y.mean()) / y.std(), np.zeros(2)
    for _ in range(3):
        local = np.stack([w] * 3)
        for client in [0, 1, 2] * 4:
            own = inputs[shop == client]
            local[client] -= 0.2 * own.T @ (own @ local[client] - targets[shop == client]) / len(own)
        w = np.average(local, axis=0, weights=np.bincount(shop))
    expected = y.mean() + y.std() * inputs @ w
    np.testing.assert_allclose(predictions(workspace, "run --data a.csv", "prediction"), expected, atol=1e-4)


@pytest.mark.parametrize("model", ["softmax", "logistic"])
def test_a_column_decides_the_number_of_clients(workspace, model):
    rows, model = np.arange(600), {"softmax": "mlp:1-2"}.get(model, model)
    for shops, workers, cohort in (2, 2, 2), (30, 3, 10):
        save(workspace.path / "a.csv", shop=rows % shops, x=rows % 7, label=rows % 7 // 4)
        command = f"plan --data a.csv --model {model} --mode fedavg --partition column:shop"
        plan = tomllib.loads(windlass(workspace, command).stdout)
        assert (plan["clients"]["count"], plan["cluster"]["workers"], plan["mode"]["cohort"]) == (
            shops,
            workers,
            cohort,
        )
    assert "cohort = 20" in windlass(workspace, f"{command} --cohort 20").stdout
    assert "has 30 distinct values" in windlass(workspace, f"{command} --clients 5", code=2).stderr


@pytest.mark.parametrize(("data", "mode"), [("a.csv", "fedavg"), ("a.svm", "fedavg"), ("a.svm", "sync")])
def test_labels_skew_the_clients_of_a_regression_and_of_libsvm(workspace, data, mode):
    x = np.random.default_rng(0).normal(size=600).round(3)
    save(workspace.path / "a.csv", x=x, label=3 * x)
    (workspace.path / "a.svm").write_text("".join(f"{int(value > 0)} 1:{value}\n" for value in x))
    flags = f"--mode {mode} --clients 10 --partition shards:1 --epochs 8" + " --fraction 1" * (
        mode == "fedavg"
    )
    windlass(workspace, f"train --run-dir run --data {data} {flags}")
    summary = workspace.summary()
    assert summary["test_rmse"] < 1.5 if data == "a.csv" else summary["test_auc"] > 0.99
    if mode == "fedavg":
        counts = np.array(json.loads((workspace.path / "run/clients.json").read_text())["class_counts"])
        rows = tomllib.loads((workspace.path / "run/plan.toml").read_text())["data"]["train_examples"]
        assert counts.sum() == rows and np.median(counts.max(1) / counts.sum(1)) > 0.95
    windlass(workspace, "train --resume run --epochs 10")


def textbook_probabilities(workspace, run, rows):
    """Applies Rendle's formula to the saved tensors."""
    from safetensors.numpy import load_file

    dense = load_file(workspace.path / run / "model.safetensors")
    table = dense.get("features")
    if table is None:
        saved, table = load_file(workspace.path / run / "model.tables.safetensors"), np.zeros((256, 5))
        table[saved["features.ids"]] = saved["features.weight"]
    weights, factors = table[rows, 0], table[rows, 1:]
    bias = dense["bias"][0] + plan_of(workspace, run)["data"]["schema"]["hashed"]["intercepts"][0]
    return 1 / (1 + np.exp(-bias - weights.sum(1) - (factors.sum(1) ** 2 - (factors**2).sum(1)).sum(1) / 2))


@pytest.mark.parametrize("flags", ["", "--optimizer ftrl:l1=3", "--mode fedavg --hash-bits 8"])
def test_a_saved_fm_follows_the_textbook_formula(workspace, flags):
    rows = np.random.default_rng(0).integers(20, size=(900, 4)) + [0, 20, 40, 60]
    # The last row has an id that is not trained on.
    rows[-1, 0] = 99
    lines = [f"{(row[0] + row[1]) % 2} " + " ".join(f"{i}:1" for i in row) + "\n" for row in rows]
    (workspace.path / "a.svm").write_text("".join(lines[:-1]))
    (workspace.path / "b.svm").write_text("".join(lines))
    common = f"--data a.svm --test-data b.svm --epochs 3 {flags}"
    windlass(workspace, f"train --run-dir run --model fm:4 {common}")
    expected = textbook_probabilities(workspace, "run", rows)
    # The only checkpoint of a fine-tuned run has the model that it starts from.
    windlass(workspace, f"train --run-dir tuned --init-from run --checkpoint-every 1h {common}")
    windlass(workspace, "checkpoint export tuned --to tuned/start.safetensors")
    for model in "run", "tuned/start.safetensors":
        found = predictions(workspace, f"{model} --data b.svm --probabilities", "probability_1")
        np.testing.assert_allclose(found, expected, atol=1e-5)
    first_snapshot = workspace.summary("tuned")["evaluations"][0]
    assert first_snapshot["loss"] == pytest.approx(workspace.summary()["test_loss"], abs=1e-5)


def test_an_fm_of_an_earlier_release_keeps_its_format_and_can_be_fine_tuned(workspace):
    shutil.copytree(ROOT / "tests/released/f2d4cbfb/runs", workspace.path, dirs_exist_ok=True)
    windlass(workspace, "train --resume fm")
    windlass(workspace, "train --run-dir tuned --init-from fm --data clicks --lr 1e-9 --epochs 1")
    old, new = (plan_of(workspace, run)["data"]["schema"]["hashed"] for run in ("fm", "tuned"))
    assert "factors" not in old and "factors" in new
    before, after = (
        predictions(workspace, f"{run} --data clicks --probabilities", "probability_1")
        for run in ("fm", "tuned")
    )
    assert np.median(np.abs(before - after)) < 1e-5


def test_predicting_needs_at_most_twice_the_memory_of_the_model(workspace):
    from safetensors.numpy import save_file

    (workspace.path / "a.svm").write_text("".join(f"{n % 2} {n}:1\n" for n in range(1000)))
    windlass(workspace, "train --run-dir run --data a.svm --epochs 1")
    ids, file = np.arange(10_000_000), workspace.path / "run/model.tables.safetensors"
    save_file({"features.ids": ids, "features.weight": (ids % 2 * 20 - 10).astype("f4")[:, None]}, file)
    # A process inherits the peak of its parent, so a small one has to start it.
    measure = (
        "import os, sys; print(os.wait4(os.spawnvp(os.P_NOWAIT, 'windlass', sys.argv[1:]), 0)[2].ru_maxrss)"
    )
    command = [sys.executable, "-S", "-c", measure, "windlass", "predict", "run", "--data", "a.svm"]
    _, *lines, peak_kib = subprocess.check_output(command, cwd=workspace.path, text=True).splitlines()
    assert [line[0] for line in lines] == ["0", "1"] * 500
    assert int(peak_kib) * (1 if sys.platform == "darwin" else 1024) < 2 * file.stat().st_size
