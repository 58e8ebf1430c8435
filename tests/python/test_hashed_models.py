"""Tests `logistic`, `linear` and `fm` against NumPy and scikit-learn."""

import csv
import gzip
import io
import json
import os
import signal

import numpy as np
import pytest
from watching import children
from workspace import requires

pytestmark = requires("sklearn", "safetensors")


def windlass(workspace, command, code=0):
    return workspace.run("windlass", *command.split(), code=code)


def predictions(workspace, arguments):
    return list(csv.DictReader(io.StringIO(windlass(workspace, f"predict {arguments}").stdout)))


def table(workspace, file="run/model.tables.safetensors"):
    from safetensors.numpy import load_file

    tensors = load_file(workspace.path / file)
    return dict(zip(tensors["features.ids"].tolist(), tensors["features.weight"].tolist(), strict=True))


def write(path, header, *columns):
    lines = [header, *(",".join(map(str, row)) for row in zip(*columns, strict=True))]
    with (gzip.open if path.suffix == ".gz" else open)(path, "wt") as file:
        file.write("\n".join(lines) + "\n")


def sigmoid(logits):
    return 1 / (1 + np.exp(-logits))


def write_clicks(path, rows=3000, seed=0, offset=-1):
    rng = np.random.default_rng(seed)
    site, hour, price = rng.integers(150, size=rows), rng.integers(24, size=rows), rng.normal(50, 9, rows)
    labels = (rng.random(rows) < sigmoid(2 * (site % 2) - hour % 2 + (price - 50) / 18 + offset)).astype(int)
    write(path, "site,hour,price,label", [f"{n:x}-site" for n in site], hour, price.round(1), labels)
    return labels


@pytest.fixture
def libsvm(workspace):
    """Writes a file, and returns the gradient of the mean loss on some rows. Weight 0 is the bias."""
    rng = np.random.default_rng(0)
    x = (rng.normal(size=(192, 30)) * (rng.random((192, 30)) < 0.2)).round(3)
    x[:, 0] = 1
    y = rng.random(192) < sigmoid(3 * x[:, 1:6].sum(1) - 1)
    pairs = (" ".join(f"{i}:{row[i]}" for i in np.flatnonzero(row)[1:]) for row in x)
    text = "".join(f"{2 * label - 1:+} {row}\n" for label, row in zip(y, pairs, strict=True))
    (workspace.path / "a.svm").write_text(text)
    intercept = np.log(y.mean() / (1 - y.mean()))
    return lambda w, rows=...: x[rows].T @ (sigmoid(x[rows] @ w + intercept) - y[rows]) / len(y[rows])


# Each batch is a worker's whole part, so the order of the rows does not matter.
WHOLE_PARTS = "train --run-dir run --data a.svm --test-data a.svm --workers 2 --batch-size 96"


def trained_weights(workspace):
    rows = table(workspace)
    return np.concatenate([workspace.model()["bias"], *(rows.get(index, [0]) for index in range(1, 30))])


def test_sync_with_sgd_matches_numpy(workspace, libsvm):
    windlass(workspace, f"{WHOLE_PARTS} --optimizer sgd --lr 0.7 --epochs 20")
    w = np.zeros(30)
    for _ in range(20):
        w -= 0.7 * libsvm(w)
    np.testing.assert_allclose(trained_weights(workspace), w, atol=1e-5)


def test_ftrl_matches_its_paper_and_exports_no_zero_rows(workspace, libsvm):
    windlass(workspace, f"{WHOLE_PARTS} --optimizer ftrl:l1=20,l2=2 --lr 0.3 --epochs 10")
    w, z, n = np.zeros((3, 30))
    for _ in range(10):
        g = 192 * libsvm(w)
        z, n = z + g - (np.sqrt(n + g * g) - np.sqrt(n)) / 0.3 * w, n + g * g
        w = -np.sign(z) * np.maximum(np.abs(z) - 20, 0) / ((1 + np.sqrt(n)) / 0.3 + 2)
    np.testing.assert_allclose(trained_weights(workspace), w, atol=1e-5)
    assert 5 <= len(table(workspace)) == np.count_nonzero(w[1:]) < 25


@pytest.mark.parametrize("proximal", [0, 0.2])
def test_fedavg_matches_numpy(workspace, libsvm, proximal):
    flags = f"--mode fedavg --rounds 4 --local-epochs 3 --local-lr 0.7 --hash-bits 8 --proximal {proximal}"
    windlass(workspace, f"{WHOLE_PARTS} {flags}")
    # Two clients take turns over 64 stripes.
    w, owners = np.zeros(30), np.arange(192) // 3 % 2
    for _ in range(4):
        local = np.stack([w, w])
        for client in [0, 1] * 3:
            local[client] -= 0.7 * (libsvm(local[client], owners == client) + proximal * (local[client] - w))
        w = local.mean(0)
    model = workspace.model()
    np.testing.assert_allclose(np.r_[model["bias"], model["features"][1:30, 0]], w, atol=1e-5)


@pytest.mark.first(1)
@pytest.mark.parametrize(
    "mode",
    [
        "sync",
        "async",
        pytest.param("ssp", marks=pytest.mark.slow),
        "fedavg",
        pytest.param("fedbuff", marks=pytest.mark.slow),
        pytest.param("sync --membership elastic", marks=pytest.mark.slow),
    ],
)
def test_the_metrics_of_a_run_are_those_of_its_predictions(workspace, mode):
    from sklearn.metrics import log_loss, roc_auc_score

    (workspace.path / "parts").mkdir()
    for seed, name in enumerate(["part-0.csv", "part-1.csv.gz", "_SUCCESS"]):
        write_clicks(workspace.path / "parts" / name, seed=seed)
    labels = write_clicks(workspace.path / "held.csv", seed=9)
    # Local SGD learns rare features much more slowly than FTRL.
    length = "--epochs 40" if "fed" in mode else "--epochs 4"
    flags = f"--data parts --test-data held.csv --categorical hour {length} --mode {mode}"
    assert "6,000 rows in 2 files" in windlass(workspace, f"train --run-dir run {flags}").stderr
    rows = predictions(workspace, "run --data held.csv --probabilities --id-column label")
    assert [int(row["label"]) for row in rows] == labels.tolist()
    scores = [float(row["probability_1"]) for row in rows]
    for found in workspace.summary(), json.loads(windlass(workspace, "eval run --json").stdout):
        assert 0.74 < found["test_auc"] == pytest.approx(roc_auc_score(labels, scores), abs=1e-5)
        assert found["test_loss"] == pytest.approx(log_loss(labels, scores), abs=1e-5)
        assert found["test_accuracy"] == np.mean([row["class"] == row["label"] for row in rows])


def test_ids_select_the_model_and_rare_positives_get_a_warning(workspace):
    write_clicks(workspace.path / "clicks.csv", offset=-5)
    errors = windlass(workspace, "train --run-dir run --data clicks.csv --epochs 1").stderr
    assert "using `--model logistic`" in errors and "majority class" in errors


def test_fm_beats_logistic_on_interactions(workspace):
    users, items = np.random.default_rng(0).integers(40, size=(2, 12_000))
    write(workspace.path / "pairs.csv", "user,item,label", users, items, (users + items) % 2)
    for run, model in [("a", "logistic"), ("b", "fm:4")]:
        windlass(workspace, f"train --run-dir {run} --data pairs.csv --categorical 1-2 --model {model}")
    assert workspace.summary("a")["test_auc"] < 0.6 and workspace.summary("b")["test_auc"] > 0.95


def test_a_continuous_label_trains_a_regression_and_words_are_classes(workspace):
    rng = np.random.default_rng(0)
    area, town = rng.normal(90, 20, 3000).round(1), rng.integers(3, size=3000)
    price = 3000 * area + 50_000 * town + rng.normal(0, 5000, 3000)
    write(workspace.path / "homes.csv", "area,town,label", area, np.array(list("abc"))[town], price.round())
    windlass(workspace, "train --run-dir run --data homes.csv")
    predicted = [float(row["prediction"]) for row in predictions(workspace, "run --data homes.csv")]
    assert 4500 < workspace.summary()["test_rmse"] < 5500 > np.sqrt(np.mean((predicted - price) ** 2))
    windlass(workspace, "train --run-dir towns --data homes.csv --label-column town --model logistic --lr 1")
    assert workspace.summary("towns")["test_accuracy"] > 0.95


def test_each_file_has_its_own_decimal_separator_and_unknown_values_get_a_warning(workspace):
    shop, weight = np.arange(600) % 7, np.linspace(1.001, 2, 600).round(2)
    write(workspace.path / "a.csv", "shop,weight,label", shop * 1.0, weight, (shop + 9 * weight).round(2))
    (workspace.path / "b.csv").write_text(
        (workspace.path / "a.csv").read_text().replace(",", ";").replace(".", ",")
    )
    write(workspace.path / "c.csv", "shop,weight", shop, [f"{number:.3f}" for number in weight])
    windlass(workspace, "train --run-dir run --data b.csv --categorical shop --epochs 5")
    assert len({windlass(workspace, f"predict run --data {name}.csv").stdout for name in "abc"}) == 1
    write(workspace.path / "d.csv", "shop,weight", shop + 7, weight)
    assert 'column "shop" that the model has not' in windlass(workspace, "predict run --data d.csv").stderr
    with (workspace.path / "b.csv").open("a") as file:
        file.write("1;1;1\n")
    assert "has grown" in windlass(workspace, "train --resume run --epochs 9", code=3).stderr


@pytest.mark.slow
def test_rare_ids_get_one_epoch_and_more_get_a_warning(workspace):
    rng = np.random.default_rng(0)
    user, slot = rng.integers(3000, size=12_000), rng.integers(9, size=12_000)
    write(workspace.path / "a.csv", "user,slot,label", user, slot, 1 * (rng.random(12_000) < 0.3 + slot / 25))
    for run, flags in [("short", ""), ("long", "--epochs 8")]:
        errors = windlass(workspace, f"train --run-dir {run} --data a.csv --categorical 1-2 {flags}").stderr
        assert ("for the saved model" in errors) == bool(flags)
    assert workspace.summary("short")["test_auc"] > workspace.summary("long")["test_auc"]


def test_a_sorted_file_trains_as_well_and_gets_a_warning(workspace):
    write_clicks(workspace.path / "mixed.csv", 9000)
    write_clicks(workspace.path / "held.csv", seed=1)
    header, *lines = (workspace.path / "mixed.csv").read_text().splitlines()
    write(workspace.path / "sorted.csv", header, sorted(lines, key=lambda line: line[-1]))
    for name in "mixed", "sorted":
        done = windlass(
            workspace, f"train --run-dir {name} --data {name}.csv --test-data held.csv --epochs 2"
        )
        assert ("sorted by its label" in done.stderr) == (name == "sorted")
    assert workspace.summary("sorted")["test_loss"] < workspace.summary("mixed")["test_loss"] + 0.005


@pytest.mark.ci
def test_a_killed_and_resumed_run_is_bitwise_identical(workspace):
    write_clicks(workspace.path / "clicks.csv")
    flags = "--data clicks.csv --model fm:2 --optimizer ftrl:l1=1 --categorical 2 --workers 2 --epochs 3"
    windlass(workspace, f"train --run-dir whole --servers 1 {flags}")
    slowly = "--step-time const:50ms --checkpoint-every 10steps"
    run = workspace.start("windlass", *f"train --run-dir run {flags} {slowly}".split())
    run.until(lambda: workspace.events("checkpoint"))
    os.kill(children(run, "worker-1.pem")[0], signal.SIGKILL)
    run.until(lambda: len(workspace.events("checkpoint")) > 2)
    run.stop()
    windlass(workspace, "checkpoint export run --to early.safetensors")
    early = table(workspace, "early.tables.safetensors")
    assert 0 < len(early) < 150 + 24 and all(map(any, early.values()))
    write_clicks(workspace.path / "other.csv", seed=1)
    assert "original data" in windlass(workspace, "train --resume run --data other.csv", code=None).stderr
    windlass(workspace, f"train --resume run {flags}")
    assert table(workspace) == table(workspace, "whole/model.tables.safetensors")
    assert workspace.model()["bias"] == workspace.model("whole")["bias"]


def test_fine_tuning_starts_from_the_same_predictions(workspace):
    for seed, name in enumerate(["monday.csv", "tuesday.csv", "held.csv"]):
        write_clicks(workspace.path / name, seed=seed, offset=-seed)
    windlass(
        workspace, "train --run-dir a --data monday.csv --test-data held.csv --categorical hour --epochs 2"
    )
    windlass(workspace, "train --run-dir b --data tuesday.csv --test-data held.csv --init-from a --epochs 2")
    before, after = workspace.summary("a"), workspace.summary("b")
    assert after["evaluations"][0]["loss"] == before["test_loss"] > after["test_loss"]


@pytest.mark.slow
def test_modes_are_compared_by_auc(workspace):
    (workspace.path / "clicks").mkdir()
    write_clicks(workspace.path / "clicks/part-0.csv", 6000)
    flags = "--modes sync,async,fedavg --metric auc --lr auto --epochs 1 --hash-bits 10 --out out"
    report = windlass(workspace, f"compare --data clicks/ --model logistic {flags}").stdout
    # On a busy machine, further warnings leave the terminal room only for their names.
    assert "AUC" in report and "[hash-collisions]" in report
    assert "dense variable" in (workspace.path / "out/report.html").read_text()
    runs = [path.parent for path in workspace.path.glob("out/runs/*/summary.json")]
    assert len(runs) == 4 and all(workspace.summary(run)["test_auc"] > 0.6 for run in runs)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--model fm:0", "number of factors"),
        ("--model softmax --categorical hour", "requires `--model logistic`"),
        ("--categorical minute", "the features are site, hour, price"),
        ("--hash-bits 9", "requires `--mode fedavg"),
        ("--metric rmse --task classification", "no metric rmse"),
        ("--task regression --classes 0,1", "cannot be used with a regression"),
        ("--task regression --model softmax", "predict only classes"),
        ("--model logistic --partition own", "`--partition own`"),
        ("--compute-threads 2", "cannot be used with logistic"),
        ("--optimizer rmsprop", "do not support"),
        ("--mode fedavg --optimizer ftrl", "train with SGD"),
    ],
)
def test_a_flag_that_cannot_take_effect_is_rejected(workspace, flags, message):
    write_clicks(workspace.path / "clicks.csv")
    assert message in windlass(workspace, f"train --data clicks.csv {flags}", code=2).stderr
