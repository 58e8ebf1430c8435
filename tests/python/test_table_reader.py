"""Tests that a file means the same to the dense models, the hashed models and the recommender."""

import bz2
import csv
import gzip
import json
import lzma
import tomllib

import pytest
from workspace import requires

pytestmark = requires("safetensors")

HEADER = ["user", "item", "rating", "review"]
ROWS = [[n % 17, n % 5, n % 17 // 9, "fine"] for n in range(240)]
TABLE = "--label-column rating --drop-column review"
FAMILIES = {"dense": f"{TABLE} --model mlp:2-2", "hashed": f"{TABLE} --model fm:2", "ratings": "--model mf:2"}
SHORT = "--workers 1 --servers 1 --epochs 3 --batch-size 20"

each_family = pytest.mark.parametrize("flags", FAMILIES.values(), ids=FAMILIES)


def windlass(workspace, command, code=0):
    """Runs a command in bash, which provides pipes."""
    return workspace.run("bash", "-c", f"windlass {command}", code=code)


def write(path, rows=ROWS, header=HEADER, **dialect):
    path.parent.mkdir(parents=True, exist_ok=True)
    with (gzip.open if path.suffix == ".gz" else open)(path, "wt", newline="") as file:
        csv.writer(file, **dialect).writerows([header, *rows])


def write_variants(directory):
    """Writes the same examples in different ways, and returns the value of `--data` for each."""
    write(directory / "plain.csv")
    write(directory / "parts/part-0.csv", ROWS[:100])
    write(directory / "parts/part-1.csv", [])
    write(directory / "parts/part-2.csv.gz", [row[::-1] for row in ROWS[100:]], HEADER[::-1], delimiter=";")
    (directory / "parts/_SUCCESS").touch()
    reviews = ['Good, cheap, fast, "light".\nWould buy again', "1,2,1,fine\n3,4,0,fine\n"]
    write(directory / "quoted.csv", [[*row[:3], reviews[n % 2]] for n, row in enumerate(ROWS)])
    unlabeled = [[1, 2, marker, "none"] for marker in ["", "NA", "nan", "?", "-"]]
    write(directory / "unlabeled.csv", [*unlabeled[:2], *ROWS[:9], *unlabeled[2:], *ROWS[9:]])
    return ["plain.csv", "parts", "quoted.csv", "unlabeled.csv", "<(cat plain.csv)"]


def result_of(workspace, run):
    """The predictions of a run, which differ if any parameter does."""
    return workspace.summary(run)["test_loss"], windlass(workspace, f"predict {run} --data plain.csv").stdout


@pytest.mark.first(1)
@pytest.mark.ci
@each_family
def test_every_variant_gives_the_same_model_and_the_same_evaluation(workspace, flags):
    variants = write_variants(workspace.path)
    for run, data in enumerate(variants):
        errors = windlass(workspace, f"train --run-dir {run} --data {data} {flags} {SHORT}").stderr
        assert ("skipped 5 rows without a label" in errors) == (data == "unlabeled.csv")
        assert result_of(workspace, str(run)) == result_of(workspace, "0")
        # The training data stands for its test set, however it is stored.
        held_out = 240 - tomllib.loads((workspace.path / "0/plan.toml").read_text())["data"]["train_examples"]
        for command in f"eval {run} --json", f"eval 0 --json --data {data}":
            found = json.loads(windlass(workspace, command).stdout)
            assert found["same_data"] and found["examples"] == held_out
            assert found["test_loss"] == pytest.approx(workspace.summary("0")["test_loss"])
    for data in "parts", "quoted.csv", "<(cat plain.csv)":
        assert windlass(workspace, f"predict 0 --data {data}").stdout == result_of(workspace, "0")[1]
    assert len(windlass(workspace, "predict 0 --data unlabeled.csv").stdout.splitlines()) == 1 + 245


@pytest.mark.ci
@each_family
def test_a_separate_test_set_can_be_any_variant(workspace, flags):
    variants = write_variants(workspace.path)
    write(workspace.path / "train.csv", ROWS[::-1])
    for run, data in enumerate(variants[1::3]):
        windlass(workspace, f"train --run-dir {run} --data train.csv --test-data {data} {flags} {SHORT}")
    loss = workspace.summary("0")["test_loss"]
    assert workspace.summary("1")["test_loss"] == loss
    for data in variants:
        done = windlass(workspace, f"eval 0 --json --data {data}")
        assert json.loads(done.stdout)["examples"] == 240 and "test-overlap" not in done.stderr
        assert json.loads(done.stdout)["test_loss"] == pytest.approx(loss)
        assert ("skipped 5 rows without a label" in done.stderr) == (data == "unlabeled.csv")
    assert "includes the training rows" in windlass(workspace, "eval 0 --data train.csv").stderr


@each_family
def test_bad_files_get_the_same_errors(workspace, flags):
    write(workspace.path / "plain.csv")
    text = (workspace.path / "plain.csv").read_bytes()
    lines = "".join(json.dumps(dict(zip(HEADER, row, strict=True))) + "\n" for row in ROWS).encode()
    for contents, problem in [
        (lines, "it is JSON Lines"),
        (gzip.compress(lines), "it is JSON Lines"),
        (bz2.compress(text), "bzip2"),
        (lzma.compress(text), "xz"),
        (text + b'1,2,1,"open\n1,2,1,fine\n', "line 242: a quote is not closed"),
        (text + b"1,2\n", "line 242 has 2 cells"),
        (text * 2, "line 242: the header is repeated"),
    ]:
        (workspace.path / "bad").write_bytes(contents)
        errors = windlass(workspace, f"plan --data bad {flags}", code=3).stderr
        assert problem in errors and "\nhint: " in errors and "--label-column" not in errors


@pytest.mark.parametrize("model", ["", "--model logistic"])
def test_missing_features_need_no_flag(workspace, model):
    write(workspace.path / "a.csv", [[u, "NA" if u == 3 else i, y, z] for u, i, y, z in ROWS])
    write(workspace.path / "b.csv", [["", 1, 0, ""], [8, 1, 0, ""]])
    windlass(workspace, f"train --run-dir run --data a.csv {TABLE} {model}")
    assert workspace.summary()["test_accuracy"] > 0.9
    assert len(windlass(workspace, "predict run --data b.csv").stdout.splitlines()) == 3


def test_a_private_run_gets_no_means(workspace):
    write(workspace.path / "a.csv")
    private = "--scale none --mode fedavg --dp-clip 1 --dp-noise 1"
    assert "missing" not in windlass(workspace, f"plan --data a.csv {TABLE} {private}").stdout


def test_a_word_among_many_numbers_is_an_error_and_not_a_class(workspace):
    write(
        workspace.path / "a.csv",
        [[n % 7, "<5" if n == 99 else n % 50 * 3] for n in range(240)],
        ["x", "label"],
    )
    assert (
        'line 101: the label "<5" is not a number' in windlass(workspace, "plan --data a.csv", code=3).stderr
    )
    assert "51 classes" in windlass(workspace, "plan --data a.csv --task classification").stderr


@pytest.mark.slow
@each_family
def test_parquet_gives_the_same_model_as_csv(workspace, flags):
    """Only the build of `--all` has the feature. The tests of `windlass-data` cover it in CI."""
    import pandas as pd

    write(workspace.path / "plain.csv")
    table = pd.read_csv(workspace.path / "plain.csv").assign(review=[[1, 2]] * 240)
    codecs = ["snappy", "gzip", "zstd", "lz4", "brotli"]
    for codec in codecs:
        table.to_parquet(workspace.path / codec, compression=codec, row_group_size=70)
    (workspace.path / "spark").mkdir()
    for part in range(2):
        table[120 * part : 120 * part + 120].to_parquet(workspace.path / f"spark/part-{part}.snappy.parquet")
    for run, data in enumerate(["plain.csv", *codecs, "spark", "<(cat zstd)"]):
        windlass(workspace, f"train --run-dir {run} --data {data} {flags} {SHORT}")
        assert result_of(workspace, str(run)) == result_of(workspace, "0")
        assert json.loads(windlass(workspace, f"eval 0 --json --data {data}").stdout)["same_data"]
