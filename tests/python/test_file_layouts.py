"""Tests that all built-in models recognize the same files, and report their problems alike."""

import re
import shlex

import pytest

ROWS = [(n % 17, n % 5, n % 17 // 9) for n in range(240)]
MODELS = {
    "dense": "--label-column 3",
    "hashed": "--label-column 3 --model logistic",
    "ratings": "--rating-column 3 --model mf:2",
}
LAYOUTS = [
    ("user,item,rating\n", ","),
    ("", "\t"),
    ("sep=;\nuser;item;rating\n", ";"),
    ("Export of May\n,,\nuser,item,rating\n", ","),
    ("Export\n", "::"),
    ("", " "),
]


def windlass(workspace, command, code=0):
    return workspace.run("windlass", *shlex.split(command), code=code)


def write(path, start, separator=",", rows=ROWS):
    path.write_text(start + "".join(separator.join(map(str, row)) + "\n" for row in rows))


@pytest.mark.first(1)
@pytest.mark.parametrize("flags", MODELS.values(), ids=MODELS)
def test_every_layout_gives_the_same_model(workspace, flags):
    results = set()
    for run, (start, separator) in enumerate(LAYOUTS):
        write(workspace.path / "a.txt", start, separator)
        write(workspace.path / "b.txt", start, separator, ROWS[:50])
        common = "--data a.txt --test-data b.txt --workers 1 --servers 1 --epochs 5 --batch-size 24"
        windlass(workspace, f"train --run-dir {run} {common} {flags}")
        summary = workspace.summary(run)
        assert (
            summary["examples"] == 5 * 240 and summary["test_loss"] < 0.6 * summary["evaluations"][0]["loss"]
        )
        _, *lines = windlass(workspace, f"predict {run} --data b.txt --id-column 2").stdout.splitlines()
        assert [int(line.split(",")[0]) for line in lines] == [row[1] for row in ROWS[:50]]
        results.add((summary["test_loss"], *lines))
    assert len(results) == 1


@pytest.mark.parametrize("model", ["", "--model logistic"])
def test_a_headerless_file_to_predict_may_lack_the_label(workspace, model):
    for name, rows in [("a", [row[::-1] for row in ROWS]), ("b", [row[1::-1] for row in ROWS])]:
        write(workspace.path / name, "", rows=rows)
    windlass(workspace, f"train --run-dir run --data a --label-column 1 --drop-column 2 --epochs 30 {model}")
    with_label, without = (
        windlass(workspace, f"predict run --probabilities --data {x}").stdout for x in "ab"
    )
    header, *rows = (line.split(",") for line in without.splitlines())
    assert with_label == without and header == ["class", "probability", "probability_0", "probability_1"]
    assert sum(int(found[0]) == row[2] for found, row in zip(rows, ROWS, strict=True)) > 220
    assert all(float(row[2]) + float(row[3]) == pytest.approx(1) for row in rows)


@pytest.mark.parametrize("model", ["", "--model logistic"])
def test_one_command_line_fixes_all_problems(workspace, model):
    header = "a,b,c,d,e,f,g,h,list price,age,churned\n"
    write(workspace.path / "a.csv", header, rows=[(*[u] * 8, f"${u}", i or "", y) for u, i, y in ROWS])
    errors = windlass(
        workspace, f"train --data a.csv --label-column chrned --epochs 1 {model}", code=3
    ).stderr
    assert "probably column churned" in errors and "column 'list price'" in errors
    windlass(workspace, re.search("try: windlass (.*)", errors)[1])


@pytest.mark.parametrize("model", ["", "--model logistic"])
@pytest.mark.parametrize("variant", ["new york", "New  York", "New York."])
def test_similar_categories_and_duplicate_names_get_warnings(workspace, model, variant):
    rows = [(u, i, "New York" if i else variant, y) for u, i, y in ROWS]
    write(workspace.path / "a.csv", "x,x,city,label\n", rows=rows)
    errors = windlass(workspace, f"plan --data a.csv {model}").stderr
    assert 'several columns named "x"' in errors and f'"{variant}"' in errors


def test_a_comparison_is_evaluated_on_its_test_file(workspace):
    write(workspace.path / "a.csv", "u,i,label\n")
    write(workspace.path / "b.csv", "label,i,u\n", rows=[(1 - y, i, u) for u, i, y in ROWS])
    windlass(
        workspace, "compare --data a.csv --test-data b.csv --modes sync --epochs 60 --no-baselines --out out"
    )
    (run,) = workspace.path.glob("out/runs/*")
    assert workspace.summary(run)["test_accuracy"] < 0.1


def test_parts_that_include_test_data_are_rejected(workspace):
    (workspace.path / "parts").mkdir()
    for name in "part-0.txt", "test.txt":
        write(workspace.path / "parts" / name, "u,i,label\n")
    assert "looks like test data" in windlass(workspace, "plan --data parts", code=3).stderr
    assert "240 rows in 1 file" in windlass(workspace, "plan --data parts --test-data parts/test.txt").stderr


def test_an_empty_first_part_does_not_decide_the_types(workspace):
    (workspace.path / "parts").mkdir()
    for name, rows in [("0.csv", []), ("1.csv", [(f"u{u}", i, y) for u, i, y in ROWS])]:
        write(workspace.path / "parts" / name, "u,i,label\n", rows=rows)
    assert "hashed columns: u" in windlass(workspace, "plan --data parts").stderr


def test_row_numbers_and_unscaled_values_are_pointed_out(workspace):
    write(workspace.path / "a.csv", "n,u,i,label\n", rows=[(n, *row) for n, row in enumerate(ROWS)])
    errors = windlass(workspace, "plan --data a.csv --model logistic").stderr
    assert re.findall("column (.*) looks like a row number", errors) == ["n"]
    write(workspace.path / "a.svm", "", " ", [(y, f"{i}:{u}") for u, i, y in ROWS])
    assert "scaling the values of 5 features" in windlass(workspace, "plan --data a.svm --model fm:2").stderr


def test_recommenders_are_compared_by_rmse_in_the_modes_that_have_tables(workspace):
    write(workspace.path / "a.csv", "user,item,rating\n")
    assert "RMSE" in windlass(workspace, "compare --model mf:2 --data a.csv --epochs 30 --out out").stdout
    errors = [workspace.summary(run)["test_rmse"] for run in workspace.path.glob("out/runs/*")]
    # Predicting the mean has an RMSE of 0.5.
    assert len(errors) == 4 and max(errors) < 0.3
