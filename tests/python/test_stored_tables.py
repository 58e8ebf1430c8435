"""Tests tables as pandas, polars, DuckDB and Spark store them, and the defaults that depend on them."""

import datetime
import json
import shutil
import tomllib
import uuid

import numpy as np
import pytest
from workspace import ROOT, can_create_namespaces, requires

pd = pytest.importorskip("pandas")
pytestmark = pytest.mark.ci

SHORT = "--workers 2 --servers 1 --epochs 2"
# Only the build of `--all` reads Parquet. In CI, the tests of `windlass-data` cover it.
needs_parquet = pytest.mark.slow


@pytest.fixture
def windlass(workspace, monkeypatch):
    monkeypatch.chdir(workspace.path)
    return lambda command, code=0: workspace.run("windlass", *command.split(), code=code)


@pytest.fixture
def trained(workspace, windlass):
    """Trains on some data, and returns the bytes of the model's files."""

    def train(data, flags):
        shutil.rmtree(workspace.path / "run", ignore_errors=True)
        windlass(f"train --run-dir run --data {data} {flags} {SHORT}")
        return [file.read_bytes() for file in sorted((workspace.path / "run").glob("model*.safetensors"))]

    return train


def hashed(plan):
    return tomllib.loads(plan.stdout)["data"]["schema"]["hashed"]


def random_table(seed):
    """A table with each type of column, which is sorted by its last one."""
    rng = np.random.default_rng(seed)
    rows = int(rng.integers(300, 3000))

    def some(values):
        return [values[index] for index in rng.integers(len(values), size=rows)]

    days = [datetime.date(2024, 3, day) for day in range(9, 14)]
    columns = {
        "user": some([str(uuid.UUID(bytes=rng.bytes(16))) for _ in range(9)]),
        "item": pd.array(some([3, 20_000_000, None]), "Int64"),
        "price": np.where(
            rng.random(rows) < 0.1, np.nan, rng.normal(size=rows) * 10.0 ** rng.integers(-6, 6)
        ),
        "note": some(['15" screen, matte', "été", "two\nlines", None]),
        "at": pd.to_datetime(some(["2024-03-13 00:00:00", "2024-03-13 09:05:00"])),
        "time": some([datetime.time(9, 5), datetime.time(23, 0, 0, 250_000)]),
        "label": rng.random(rows) < 0.5,
    }
    last = [some(days), some([True, False]), some([1, 2, 3]), some(["bus", "test", "train"])][seed % 4]
    return pd.DataFrame(columns).rename(columns={"note": "Note"}).assign(last=sorted(last))


@needs_parquet
@requires("pyarrow", "polars", "duckdb")
@pytest.mark.parametrize("seed", range(8))
def test_random_tables_give_the_same_model_in_each_form(trained, seed):
    import duckdb
    import polars

    table = random_table(seed)
    table.to_csv("pandas.csv", index=False)
    table.set_axis(table.index[::-1].rename("row")).to_parquet(
        "pandas.parquet", index=True, row_group_size=500
    )
    table.to_parquet("parts", partition_cols=["last"])
    polars.from_pandas(table).write_csv("polars.csv")
    polars.from_pandas(table).write_parquet("polars.parquet")
    query = "select * replace (user::uuid as user) from 'polars.parquet'"
    duckdb.sql(f"copy ({query}) to 'duckdb.csv'; copy ({query}) to 'duckdb.parquet'")
    for flags in (
        "--model fm:2 --categorical item",
        "--model logistic --mode fedavg --clients 7",
        "--categories item=3",
    ):
        expected = trained("pandas.csv", flags)
        for data in "pandas.parquet parts polars.csv polars.parquet duckdb.csv duckdb.parquet".split():
            assert trained(data, flags) == expected, (data, flags)


@needs_parquet
@requires("pyarrow")
def test_only_the_needed_pages_are_read_and_their_checksums_are_verified(workspace, windlass):
    table = pd.DataFrame({"note": ["MARKER"] * 60, "x": range(60), "label": [0, 1] * 30})
    table.to_parquet("a.parquet", compression=None, write_page_checksum=True, write_statistics=False)
    file = workspace.path / "a.parquet"
    file.write_bytes(file.read_bytes().replace(b"MARKER", b"MARKED"))
    for model in "mlp:2-2", "logistic":
        assert "checksum" in windlass(f"plan --data a.parquet --model {model}", code=3).stderr
        windlass(f"plan --data a.parquet --model {model.replace('2-', '1-')} --drop-column note")


@needs_parquet
@requires("pyarrow")
def test_a_model_can_be_applied_to_one_partition_and_an_index_can_identify_rows(windlass):
    table = pd.DataFrame({"x": np.arange(90) % 7, "day": np.arange(90) % 3}).rename(index="r{}".format)
    table.assign(label=table.day % 2).rename_axis("id").to_parquet("events", partition_cols=["day"])
    assert tomllib.loads(windlass("plan --data events/day=1 --classes 0,1").stdout)["data"]["schema"][
        "features"
    ] == ["x"]
    windlass("train --run-dir run --data events --categorical day")
    lines = windlass("predict run --data events/day=1 --id-column id").stdout.splitlines()[1:]
    assert [line.split(",")[:2] for line in lines] == [[f"r{row}", "1"] for row in range(1, 90, 3)]


@pytest.mark.parametrize("flags", ["", "--model logistic", "--model mf:2 --rating-column 4"])
def test_each_spelling_of_a_value_gives_the_same_model(workspace, trained, flags):
    spellings = [
        ["{}-{:02}-13", "a0000000-0000-4000-8000-00000000000{:x}", ["False", "True"], '"{}"" screen, matte"'],
        [
            "13.{1:02}.{0}",
            "A0000000-0000-4000-8000-00000000000{:X}",
            ["false", "TRUE"],
            '"{}\\" screen, matte"',
        ],
    ]
    models = []
    for date, key, booleans, note in spellings:
        cells = [
            (key.format(n % 13), date.format(2024, 1 + n % 12), booleans[n % 2], n % 3, note.format(n % 5))
            for n in range(300)
        ]
        rows = "".join(",".join(map(str, row)) + "\n" for row in cells)
        (workspace.path / "a.csv").write_text("user,item,new,label,note\n" + rows)
        models.append(trained("a.csv", flags))
    assert models[0] == models[1]


def write_cities(path):
    """Returns a table, after writing it with capitals in its header."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"size": rng.normal(size=400), "age": rng.integers(90, size=400)})
    table["city"] = rng.choice(["Lund", "Paris", "Rome"], 400)
    table["label"] = table["size"] + (table.city == "Rome") > rng.normal(size=400)
    table.rename(columns=str.upper).to_csv(path, index=False)
    return table


@pytest.mark.parametrize("model", ["mlp:5-7-2", "logistic"])
def test_the_case_of_the_header_does_not_change_the_result(workspace, windlass, trained, model):
    table = write_cities("upper.csv")
    table.to_csv("clean.csv", index=False)
    table.iloc[:, ::-1].to_csv("reversed.csv", index=False)
    results = []
    for data in "clean.csv", "upper.csv", "reversed.csv":
        trained(data, f"--model {model}")
        lines = windlass("predict run --data clean.csv").stdout.splitlines()[1:]
        results.append([workspace.summary()["test_loss"], *(float(line.split(",")[-1]) for line in lines)])
    np.testing.assert_allclose(results[1], results[0], atol=2e-4)
    # A dense model draws its initial weights by position, whereas `logistic` starts from zeros.
    if model == "logistic":
        np.testing.assert_allclose(results[2], results[0], atol=2e-4)


@pytest.mark.parametrize("model", ["", "--model logistic"])
def test_classes_keep_the_spelling_of_the_flag(workspace, windlass, model):
    (workspace.path / "a.csv").write_text("x,label\n" + "0,FALSE\n1,True\n" * 50)
    windlass(f"train --run-dir run --data a.csv --classes false,true {model}")
    lines = windlass("predict run --data a.csv").stdout.splitlines()
    assert [line.split(",")[0] for line in lines[1:3]] == ["false", "true"]
    assert workspace.summary()["test_accuracy"] == 1


@pytest.mark.parametrize(
    ("date", "is_ambiguous"), [("03/04/2024", True), ("2024/03/04", False), ("04.03.24", False)]
)
def test_only_ambiguous_dates_get_a_note(workspace, windlass, date, is_ambiguous):
    (workspace.path / "a.csv").write_text("day,label\n" + f"{date},0\n{date.replace('04', '05')},1\n" * 20)
    assert ("with the day or with the month" in windlass("plan --data a.csv").stderr) == is_ambiguous


def test_a_partition_of_a_delta_table_is_rejected(workspace, windlass):
    for name in "table/_delta_log/0.json", "table/day=1/part-0.parquet":
        (workspace.path / name).parent.mkdir(parents=True)
        (workspace.path / name).write_text("x,label\n")
    for flags in "table", "table/day=1 --model logistic", "table --model mf:2":
        errors = windlass(f"train --data {flags}", code=3).stderr
        assert "Delta Lake table" in errors and "\nhint: export its current rows" in errors


@pytest.mark.first(1)
@pytest.mark.parametrize(
    "flags",
    [
        "",
        pytest.param("--model logistic", marks=pytest.mark.slow),
        pytest.param("--validation 200", marks=pytest.mark.slow),
        "--model logistic --validation 200",
    ],
)
def test_a_file_that_has_grown_does_not_test_on_memorized_rows(workspace, windlass, flags):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(1230, 600)).round(2)).assign(label=rng.integers(2, size=1230))
    table[:1200].to_csv("before.csv", index=False)
    table.sample(frac=1, random_state=0).to_csv("after.csv", index=False)
    windlass(f"train --run-dir first --data before.csv {flags} --epochs 30")
    assert json.loads(windlass("eval first --json --data after.csv").stdout)["test_accuracy"] > 0.7
    errors = windlass(f"train --run-dir run --init-from first --data after.csv {flags} --epochs 1").stderr
    assert workspace.summary()["test_accuracy"] < 0.6 and "test-overlap" not in errors


def test_the_plan_lists_the_same_test_rows_for_any_order_of_the_file(windlass):
    table = random_table(0).drop_duplicates(ignore_index=True)
    sets = []
    for rows in table, table.iloc[::-1, ::-1]:
        rows.to_csv("a.csv", index=False)
        gaps = hashed(windlass("plan --data a.csv --model logistic"))["test_set"]
        sets.append(set(rows.index[np.cumsum(np.array(gaps.split(), int))]))
    assert sets[0] == sets[1] and len(sets[0]) == pytest.approx(len(table) / 6, rel=0.2)


def test_dense_and_hashed_models_hold_out_as_many_rows(windlass):
    random_table(1).rename(columns=str.title).to_csv("a.csv", index=False)
    plans = [windlass(f"plan --data a.csv {model}").stdout for model in ("", "--model logistic")]
    dense, sparse = (tomllib.loads(plan)["data"] for plan in plans)
    assert "hashed" not in dense["schema"] and dense["train_examples"] == sparse["train_examples"]


def test_a_partition_named_test_is_trained_on_with_a_note(workspace, windlass):
    for name in (
        "top/split=train",
        "top/split=test",
        "deep/a=1/split=train",
        "deep/a=1/split=test",
        "deep/a=2",
    ):
        (workspace.path / name).mkdir(parents=True)
        (workspace.path / name / "part-0.csv").write_text("x,label\n" + "1,0\n2,1\n" * 10)
    top, deep = (windlass(f"plan --data {name}").stderr for name in ("top", "deep"))
    assert "40 rows in 2 files" in top and "--test-data 'top/split=test'" in top and "only for Parquet" in top
    assert "trained on too" in deep and "--test-data" not in deep


def test_a_run_that_continues_an_earlier_version_reads_tables_as_that_did(workspace, windlass):
    shutil.copytree(ROOT / "tests/released/50f06f93/tables", workspace.path, dirs_exist_ok=True)
    before = tomllib.loads((workspace.path / "libsvm/plan.toml").read_text())["data"]
    windlass("train --resume libsvm")
    planned = windlass(f"train --init-from libsvm --data {before['path']} --run-dir run --epochs 1")
    after = tomllib.loads((workspace.path / "run/plan.toml").read_text())["data"]
    assert after["schema"]["legacy_tables"] and "test-overlap" not in planned.stderr
    assert after["schema"]["hashed"] == before["schema"]["hashed"]


def test_libsvm_values_are_scaled_and_stay_sparse(workspace, windlass):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(2000, 3))
    rare = rng.random(2000) < 0.2
    labels = (x[:, 0] + x[:, 1] > 0) | rare
    lines = [
        f"{int(labels[row])} 1:{1000 + 50 * a:g} 2:{b / 1e4:g} 3:{rare[row] * (5e4 + c):g} {9 + row % 99}:1\n"
        for row, (a, b, c) in enumerate(x)
    ]
    (workspace.path / "a.svm").write_text("".join(lines))
    windlass("train --run-dir run --data a.svm")
    assert workspace.summary()["test_accuracy"] > 0.93
    scales = hashed(windlass("plan --data a.svm"))["numeric"]
    expected = {"1": [1000, 50], "2": [0, 1e-4], "3": [0, 5e4]}
    assert scales == {index: pytest.approx(scale, rel=0.05, abs=1e-5) for index, scale in expected.items()}
    assert not hashed(windlass("plan --data a.svm --scale none"))["numeric"]
    (workspace.path / "a.svm").write_text(
        "".join(f"{row % 2} 1:0.3 {2 + row % 9}:0.05\n" for row in range(99))
    )
    assert not hashed(windlass("plan --data a.svm"))["numeric"]


def test_a_table_that_exceeds_a_memory_limit_is_a_system_error(workspace):
    header = ",".join(f"x{column}" for column in range(1000))
    (workspace.path / "a.csv").write_text(f"{header},label\n" + f"{'1,' * 1000}0\n{'2,' * 1000}1\n" * 12_000)
    errors = workspace.run(
        "bash", "-c", "ulimit -d 80000; windlass train --data a.csv --model mlp:1000-2", code=6
    ).stderr
    assert "error: out of memory" in errors and "\nhint: " in errors


@pytest.mark.skipif(not can_create_namespaces(), reason="needs root on Linux, and iproute2")
def test_a_table_that_exceeds_the_limit_of_a_container_is_a_system_error(workspace):
    (workspace.path / "a.csv").write_text("x,y,label\n" + "1,2,0\n2,1,1\n" * 100_000)
    script = """
        echo 0::/ >membership; mount --bind membership /proc/$$/cgroup; mount -t tmpfs none /sys/fs/cgroup
        echo 2000000 >/sys/fs/cgroup/memory.max; echo 0 >/sys/fs/cgroup/memory.swap.max
        exec windlass train --data a.csv
    """
    errors = workspace.run("unshare", "--mount", "sh", "-ec", script, code=6).stderr
    assert "a.csv does not fit into the limit of 2 MB" in errors
