"""CSV files with boolean and text columns train without `--model`, and every command encodes them alike."""

import csv
import io
import json
import re
import shutil

import numpy as np
import pytest
from studies import files_with, finish
from workspace import ROOT

pd = pytest.importorskip("pandas")
tomllib = pytest.importorskip("tomllib")

CITIES = ["", "Lund", "Paris, TX", "Zürich"]
DECLARED = 'city=,Lund,"Paris, TX",Zürich'
# 1 for the age, 4 for the city, 1 for the membership and 1 for the income.
MODEL = "mlp:7-16-2"


def customers(rows=600, seed=0):
    """A table whose label can only be predicted from both its text column and its boolean column."""
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.integers(18, 90, rows), "city": rng.choice(CITIES, rows)})
    table["member"] = rng.random(rows) < 0.5
    table["income"] = rng.normal(5e4, 1e4, rows).round(2)
    return table.assign(label=np.where(table.member & (table.city != "Lund"), "stays", "leaves"))


@pytest.fixture
def save(workspace):
    def write(table, name="data.csv", **options):
        (workspace.path / name).parent.mkdir(exist_ok=True)
        table.to_csv(workspace.path / name, index=False, **options)

    return write


@pytest.fixture
def windlass(workspace):
    return lambda command, *more, code=0: workspace.run("windlass", *command.split(), *more, code=code)


def test_the_manual_reproduces_predict_from_the_model_file(workspace, save, windlass, monkeypatch):
    save(customers())
    trained = windlass("train --data data.csv --missing mean --epochs 50 --run-dir runs/mine").stderr
    assert f"using `--model {MODEL}`" in trained and "city (4)" in trained and "1 and 0: member" in trained
    assert workspace.summary("runs/mine")["test_accuracy"] > 0.97

    new = customers(60, seed=1).astype(object).iloc[:, ::-1].copy()
    new.loc[3:5, "city"], new.loc[5:9, "income"] = "Oslo", None
    new.loc[10:13, "member"] = ["TRUE", 0, None, "NA"]
    save(new, "new.csv")
    predicted = windlass("predict runs/mine --data new.csv")
    evaluated = windlass("eval runs/mine --json --data new.csv")
    for result in predicted, evaluated:
        assert result.stderr.count('unknown category in 3 of 60 rows, such as "Oslo" in line 5') == 1

    monkeypatch.chdir(workspace.path)
    page, scope = (ROOT / "docs/reference/formats.md").read_text(), {}
    for heading in "## Encoding CSV rows", "## Loading a built-in model":
        exec(re.search(r"```python\n(.*?)```", page.split(heading)[1], re.DOTALL)[1], scope)
    odds = np.exp(scope["outputs"](scope["encode"]("new.csv", scope["names"])))
    found = pd.read_csv(io.StringIO(predicted.stdout))
    assert list(found["class"]) == [scope["names"]["classes"][best] for best in odds.argmax(1)]
    np.testing.assert_allclose(found.probability, odds.max(1) / odds.sum(1), atol=1e-4)
    assert json.loads(evaluated.stdout)["test_accuracy"] == pytest.approx(
        (found["class"] == new.label).mean()
    )

    save(new.assign(member="maybe"), "new.csv")
    assert '"maybe" is not a boolean' in windlass("predict runs/mine --data new.csv", code=3).stderr


def test_pandas_r_and_excel_exports_give_the_same_plan(save, windlass):
    table = customers()
    save(table)
    expected = windlass("plan --data data.csv").stdout
    assert tomllib.loads(expected)["name"] == "data-sync"
    for options in {"quoting": csv.QUOTE_NONNUMERIC}, {"sep": ";", "decimal": ",", "encoding": "cp1252"}:
        save(table.assign(member=np.where(table.member, "TRUE", "FALSE")), **options)
        assert windlass("plan --data data.csv").stdout == expected
    assert windlass("plan --data data.csv --categories", DECLARED).stdout == expected


def test_an_explicit_model_is_never_replaced(save, windlass):
    save(customers())
    assert f"try `--model {MODEL}`" in windlass("plan --data data.csv --model 2nn", code=3).stderr
    assert 'name = "mlp:7-2"' in windlass("plan --data data.csv --model mlp:7-2").stdout


def test_one_error_names_all_unusable_columns_and_its_hint_works(save, windlass):
    table = customers().assign(name=[f"person {row}" for row in range(600)], rooms="1")
    table.loc[500, "rooms"], table.loc[7, "income"] = "l", None
    save(table)
    error = windlass("plan --data data.csv --missing error", code=3).stderr
    assert 'column rooms: "l" in line 502 is not a finite number' in error
    assert "column name: text with more than 100" in error and "missing values in income" in error
    assert MODEL in windlass("plan --data data.csv " + re.search("add `(.*?)`", error)[1]).stdout


def test_invalid_categories_are_rejected(save, windlass):
    save(customers())
    for value, code, message in [
        ("city", 2, "expected a column and its categories"),
        ("city=a,a", 2, "each category once"),
        ("city=a --categories city=b", 2, "same column twice"),
        ("town=a", 3, "feature columns of data.csv are age, city"),
        ("city=LUND", 3, "no row has a known category"),
    ]:
        assert message in windlass(f"plan --data data.csv --categories {value}", code=code).stderr


def test_the_test_file_adds_no_categories_and_only_numbers_are_standardized(save, windlass):
    # With 64 or more inputs from 0 to 255, numeric data would be scaled as pixels.
    table = customers().drop(columns="income").assign(city=[f"c{row % 70}" for row in range(600)])
    save(table, "pair/train.csv")
    save(table.assign(city="Oslo"), "pair/test.csv")
    planned = windlass("plan --data pair")
    assert "test.csv, column city: unknown category" in planned.stderr and "Oslo" not in planned.stdout
    deviations = tomllib.loads(planned.stdout)["data"]["schema"]["scale"]["deviations"]
    assert deviations == pytest.approx([table.age.std(ddof=0)] + [1] * 71)


def test_labels_that_are_not_classes_are_explained(save, windlass):
    table, rows = customers(), np.arange(600)
    for labels, message in [
        (table.income, "continuous target"),
        (table.age, "continuous target"),
        ([f"id{row}" for row in rows], "identifier"),
        ("same", "only one class"),
    ]:
        save(table.assign(label=labels))
        assert message in windlass("plan --data data.csv --model softmax", code=3).stderr
        message, code = ("`--model linear`", 0) if message == "continuous target" else (message, 3)
        assert message in windlass("plan --data data.csv", code=code).stderr
    for labels, flags in (rows % 100, ""), (rows % 10 / 2, ""), (rows % 30 * 7, "--model mlp:7-30"):
        save(table.assign(label=labels))
        windlass(f"plan --data data.csv {flags}")


def test_a_small_table_of_counts_with_a_target_column_needs_no_flags(workspace, save, windlass):
    rng = np.random.default_rng(0)
    classes = rng.integers(10, size=900)
    save(pd.DataFrame(rng.poisson(rng.uniform(1, 8, (10, 64))[classes])).assign(target=classes))
    notes = windlass("train --data data.csv --run-dir run").stderr
    assert "using `--label-column target`" in notes and "using `--epochs" in notes
    assert workspace.summary()["test_accuracy"] > 0.95
    assert "only its test set" in windlass("eval run --data data.csv").stderr
    assert "has no column label" in windlass("plan --data data.csv --label-column label", code=3).stderr


@pytest.mark.parametrize("store", ["Target", "Label"])
def test_the_label_column_is_chosen_from_the_header_only(workspace, windlass, store):
    rows = f"Aldi,3.5,no\n{store},12.5,yes\n" * 20
    for header in "store,amount,class", ",amount,Class", "Target,90\nstore,amount,class":
        (workspace.path / "data.csv").write_text(f"{header}\n{rows}")
        data = tomllib.loads(windlass("plan --data data.csv").stdout)["data"]
        assert (data["label_column"], data["schema"]["classes"]) == ("class", ["no", "yes"])
    (workspace.path / "data.csv").write_text("store,amount,outcome\n" + rows)
    assert "has no column label" in windlass("plan --data data.csv", code=3).stderr


@pytest.mark.parametrize("cell, flags", [("red", ""), ("7", "--missing mean")])
def test_a_row_without_values_gets_a_prediction(workspace, windlass, cell, flags):
    (workspace.path / "data.csv").write_text("a,b,label\n" + f"{cell},S,yes\n,,no\n" * 20)
    (workspace.path / "new.csv").write_text(f"a,b\n{cell},S\n,\n\n{cell},S\n,\n")
    windlass(f"train --data data.csv --workers 1 --run-dir run {flags}")
    lines = windlass("predict run --data new.csv").stdout.splitlines()[1:]
    assert [line.split(",")[0] for line in lines] == ["yes", "no", "yes", "no"]


def test_an_empty_row_that_cannot_be_predicted_gets_a_warning(workspace, windlass):
    (workspace.path / "data.csv").write_text("a,b,label\n" + "1,2,yes\n2,1,no\n" * 20)
    (workspace.path / "new.csv").write_text("a,b\n1,2\n,\n2,1\n")
    windlass("train --data data.csv --workers 1 --run-dir run --missing error")
    result = windlass("predict run --data new.csv")
    assert len(result.stdout.splitlines()) == 3 and "line 3: empty rows get no prediction" in result.stderr


def test_errors_name_a_repeated_or_missing_header(workspace, windlass):
    rows = "1,True,yes\n2,False,no\n" * 20
    table = "a,b,label\n" + rows
    for name, text in {"data": table, "twice": table * 2, "bare": rows}.items():
        (workspace.path / f"{name}.csv").write_text(text)
    windlass("train --data data.csv --workers 1 --run-dir run")
    for command in "eval run", "predict run", "plan":
        assert "line 42: the header is repeated" in windlass(f"{command} --data twice.csv", code=3).stderr
    assert "has no column a" in windlass("predict run --data bare.csv", code=3).stderr


def test_a_repeated_header_is_noticed_among_text_columns(workspace, windlass):
    table = "color,size,label\n" + "red,S,yes\nblue,L,no\n" * 20
    (workspace.path / "data.csv").write_text(table)
    (workspace.path / "twice.csv").write_text(table * 2)
    assert "line 42: the header is repeated" in windlass("plan --data twice.csv", code=3).stderr
    windlass("train --data data.csv --workers 1 --run-dir run")
    assert "line 42: this row equals the header" in windlass("predict run --data twice.csv").stderr


@pytest.mark.parametrize("rows", ["red,S,yes\nblue,L,no\n", "1,2,yes\n3,4,no\n"])
def test_a_header_that_is_repeated_in_another_order_is_rejected(workspace, windlass, rows):
    (workspace.path / "data.csv").write_text("a,b,label\n" + rows * 20 + "b,a,label\n" + rows * 20)
    assert "line 42: the header is repeated" in windlass("plan --data data.csv", code=3).stderr


@pytest.mark.parametrize("header", [",color,label", "id,main  color,label", "\ufeffid,color,label"])
def test_a_repeated_header_is_recognized_as_the_file_spells_it(workspace, windlass, header):
    (workspace.path / "data.csv").write_text((f"{header}\n" + "0,red,yes\n1,blue,no\n" * 20) * 2)
    assert "line 42: the header is repeated" in windlass("plan --data data.csv", code=3).stderr


def test_numbers_are_data_even_if_they_match_a_numbered_header(workspace, windlass):
    (workspace.path / "data.csv").write_text("0,1,2\n" + "0,1,2\n2,0,1\n" * 20)
    planned = windlass("plan --data data.csv --label-column 2 --categories 0=0,2", code=0)
    assert "header" not in planned.stderr


def test_classes_that_look_accidental_get_a_warning(workspace, windlass):
    table = "color,size,target\n" + "red,S,True\nblue,L,False\n" * 20
    for text, warning in (
        ("North school,class,5B\n" + table, 'line 2: the class "size" occurs only once'),
        (table.replace("True", "Yes") + "red,S,YES\n" * 2, 'line 42: "YES" and "Yes" are different classes'),
    ):
        (workspace.path / "data.csv").write_text(text)
        assert warning in windlass("plan --data data.csv").stderr
    (workspace.path / "data.csv").write_text(table)
    assert "warning" not in windlass("plan --data data.csv").stderr


def test_join_accepts_the_settings_that_it_chose(workspace, save, windlass):
    save(customers().rename(columns={"label": "target"}))
    join = "windlass join run --host 127.0.0.1 --workers 2 --data data.csv".split()
    finish(*reversed([workspace.start(*join, env={"WINDLASS_RANK": rank}) for rank in "01"]))
    assert "is complete" in workspace.run(*join, env={"WINDLASS_RANK": "0"}).stdout


def test_a_small_table_gets_200_steps(workspace, save, windlass):
    # An epoch of 200 training rows is just over one step of three workers.
    save(customers(240))
    assert "using `--epochs 192`" in windlass("plan --data data.csv").stderr
    assert "about 8 steps" in windlass(f"plan --data data.csv --model {MODEL}").stderr


def test_compare_gives_a_small_table_one_budget(workspace, save, windlass):
    save(customers())
    windlass("compare --data data.csv --modes sync --batch-size 64 --vary workers=1,2 --seeds 1")
    plans = [tomllib.loads(file.read_text()) for file in workspace.path.rglob("plan.toml")]
    assert [plan["training"]["passes"] for plan in plans] == [8, 8]


def test_init_from_warns_if_other_rows_are_held_out(save, windlass):
    save(customers()[:500])
    save(customers(), "grown.csv")
    windlass("train --data data.csv --epochs 1 --run-dir run")
    for flags, warns in ("data.csv", False), ("grown.csv", False), ("grown.csv --validation 50", True):
        assert ("too good" in windlass(f"train --init-from run --data {flags} --epochs 1").stderr) == warns
    windlass("train --data data.csv --test-data grown.csv --epochs 1 --run-dir whole")
    assert "too good" in windlass("train --init-from whole --data data.csv --epochs 1").stderr


def test_defaults_that_may_not_suit_a_table_are_pointed_out(save, windlass):
    save(pd.DataFrame(np.arange(6400).reshape(100, 64) % 97).assign(label=[0, 1] * 50))
    notes = windlass("plan --data data.csv --model mlp:64-2").stderr
    assert "try `--epochs 200`" in notes and "`--scale standard`" in notes
    assert "try `" not in windlass("plan --data data.csv --epochs 8 --scale pixels").stderr


def test_parquet_is_never_taken_for_csv(workspace, save, windlass):
    (workspace.path / "data.parquet").write_bytes(b"PAR1\x15\x04\x15\xf0\x01\x00PAR1")
    for path in "data.parquet", ".":
        assert "Parquet file" in windlass(f"train --data {path}", code=3).stderr
    save(customers().rename(columns={"age": "PAR1"}))
    windlass("plan --data data.csv")


def test_join_resume_and_init_from_use_the_same_encoding(workspace, save, windlass):
    table = customers()
    save(table)
    join = "windlass join run --host 127.0.0.1 --workers 2 --data data.csv --epochs 40"
    finish(*[workspace.start(*join.split(), env={"WINDLASS_RANK": rank}) for rank in "01"])
    windlass("train --resume run --epochs 50 --scale auto")

    save(table[table.city != "Lund"].iloc[:, ::-1], "more.csv")
    shutil.copy(workspace.path / "run/model.safetensors", workspace.path / "exported.safetensors")
    for index, source in enumerate(["run", "exported.safetensors"]):
        windlass(f"train --init-from {source} --data more.csv --lr 1e-9 --run-dir tuned{index}")
        for name, tensor in workspace.model().items():
            np.testing.assert_allclose(workspace.model(f"tuned{index}")[name], tensor, atol=1e-4)
    assert "differs" in windlass("train --init-from run --data more.csv --categories city=a", code=2).stderr


def test_compare_announces_the_model_once(save, windlass):
    save(customers())
    compared = windlass("compare --data data.csv --modes sync,async --seeds 1 --epochs 2")
    assert compared.stderr.count(f"using `--model {MODEL}`") == 1


def test_categories_are_not_inferred_from_private_data(save, windlass):
    save(customers())
    for command in (
        "plan --mode fedavg --partition own",
        "serve s --address 127.0.0.1:7171 --sites 2 --rounds 1",
    ):
        error = windlass(f"{command} --data data.csv", code=3).stderr
        assert "--categories city=VALUE" in error and "Lund" not in error


def test_an_unknown_category_stays_at_its_site(study, save):
    table = customers().replace({"Paris, TX": "Paris"})
    save(table[:20], "sample.csv")
    save(table[:300], "0.csv")
    save(table[300:].replace({"Paris": "MARKER"}).iloc[:, ::-1], "1.csv")
    server = study.serve("--data sample.csv --categories city=,Lund,Paris,Zürich --sites 2 --rounds 10")
    study.invite("s0", "s1")
    sites = [study.join(f"s{site}", "--data", f"{site}.csv") for site in range(2)]
    finish(*sites, server)

    assert "MARKER" in sites[1].output and "MARKER" not in server.output
    assert not files_with("MARKER", study.path, study.workspace.path / "s0")
    assert study.workspace.summary("study")["test_accuracy"] > 0.9
    scale = tomllib.loads((study.workspace.path / "s0/plan.toml").read_text())["data"]["schema"]["scale"]
    assert scale["means"][1:6] == [0] * 5 and scale["deviations"][1:6] == [1] * 5
