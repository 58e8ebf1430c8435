"""Tests which ratings files and flags `--model mf` accepts."""

import tomllib

import numpy as np
import pytest
from ratings import HEADER, TRAIN, generate, write

ROWS = generate()[0][:60]
NAMED = "--user-column who --item-column what --rating-column grade"
NUMBERED = "--user-column 3 --item-column 2 --rating-column 1"
FORMATS = {
    "movielens-latest": ("userId,movieId,rating,timestamp\n", "{u},{i},{r},964982703\n", ""),
    "movielens-100k": ("", "{u}\t{i}\t{r}\t881250949\n", ""),
    "movielens-1m": ("", "{u}::{i}::{r}::978300760\n", ""),
    "recbole": ("user_id:token\titem_id:token\trating:float\n", "{u}\t{i}\t{r}\n", ""),
    "book-crossing": ('"User-ID";"ISBN";"Book-Rating"\r\n', '"{u}";"{i}";"{r}"\r\n', ""),
    "excel": ("\ufeffRating;Item;User\r\n", "{c};{i};{u}\r\n;;\r\n", ""),
    "pandas": (",title,movie_id,user_id,rating\n", '0,"Good, the ""Bad""",{i}.0,{u}.0,{r}\n', ""),
    "reviews": ("text,stars,business_id,user_id\n", '"a, b, c,\nd, e",{r},{i},{u}\n', ""),
    "titles": ("id,user_id,title,rating\n", "0,{u},{i},{r}\n", ""),
    "chosen-titles": ("user_id,review_id,title,rating\n", "{u},0,{i},{r}\n", "--item-column title"),
    "genres": ("", "{u},{i},{r},Action|Crime|Drama|War\n", ""),
    "spaces": ("\n", "{u} {i}  {r}\n", ""),
    "named": ("what,grade,who,score\n", "{i}, {r}, {u}, 1\n", NAMED),
    "numbered": ("", "{r},{i},{u}\n", NUMBERED),
    "numbered-with-header": ("a,b,c\n", "{r},{i},{u}\n", NUMBERED),
}


def planned_data(workspace, file, flags=""):
    command = f"windlass plan --model mf:4 --data {file} --test-data {file} {flags}"
    return tomllib.loads(workspace.run(*command.split()).stdout)["data"]


@pytest.mark.parametrize(("header", "line", "flags"), FORMATS.values(), ids=FORMATS)
def test_every_format_gives_the_same_ratings(workspace, header, line, flags):
    write(workspace.path / "plain.csv", ROWS)
    write(workspace.path / "other", ROWS, header, line)
    data, values = planned_data(workspace, "other", flags), np.array(ROWS)[:, 2]
    assert data["fingerprint"] == planned_data(workspace, "plain.csv")["fingerprint"]
    assert data["train_examples"] == len(ROWS)
    scale = {"mean": values.mean(), "deviation": values.std(), "min": values.min(), "max": values.max()}
    assert data["schema"]["ratings"]["scale"] == pytest.approx(scale)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "has no ratings"),
        (HEADER, "has no ratings"),
        ("user,item,timestamp\n1,2,964982703\n", "line 1: found no rating column"),
        ("1,2\n3,4\n", "line 1: found no rating column"),
        ("1,2,964982703\n", "line 1: the third column looks like a timestamp"),
        ("1,2,1\n3,4,1\n5,6,1\n", "all training ratings in bad.csv are 1"),
        ("user_id,hotel_id,title,rating\n1,2,Nice,3\n", 'the items may be in "hotel_id" or in "title"'),
        ("user_id,parent_asin,title,rating\n1,2,Nice,3\n", "`--item-column`"),
        ("a,b,c\n1,2,3\n", "line 1: found no user column"),
        (HEADER + "1,2,3\r\n\r\n1,3,good\r\n", 'line 4: "good" is not a valid rating'),
        ("1::2::3\n\n1::3::inf\n", 'line 3: "inf" is not a valid rating'),
        (HEADER + "1,2,\n", "has no ratings"),
        (HEADER + ",2,3\n", "line 2: the user is missing"),
        (HEADER + "1,2,3\n1,2\n", "line 3 has 2 cells"),
        (HEADER + "1,2,3,5\n", "line 2 has 4 cells"),
        (HEADER + '1,"2,3\n1,3,4\n', "line 2: a quote is not closed"),
        ('1,2,3,a\n1,3,4,"b\n1,4,5,c\n', "line 2: a quote is not closed"),
    ],
)
def test_a_malformed_file_is_rejected_with_a_hint(workspace, text, problem):
    (workspace.path / "bad.csv").write_bytes(text.encode())
    error = workspace.run(*TRAIN, "--data", "bad.csv", code=3).stderr
    assert problem in error and "\nhint: " in error, error


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("train --model mf", "number of factors"),
        ("train --model mf:0", "number of factors"),
        ("train --user-column user", "requires `--model mf"),
        ("train", "pass `--model mf:20`"),
        ("train --model mf:4 --optimizer momentum", "use adagrad, adam or sgd"),
        ("train --model mf:4 --partition shards:2", "`--partition` cannot be used"),
        ("train --model mf:4 --compute-threads 2", "`--compute-threads` cannot be used"),
        ("train --model mf:4 --label-column rating", "use `--rating-column`"),
        ("train --model mf:4 --mode fedavg", "local steps"),
        ("train --model mf:4 --mode softsync", "softsync"),
        ("train --model mf:4 --push-codec int8", "--push-codec"),
        ("train --model mf:4 --workers 61", "61 workers cannot share"),
        ("train --model mf:4 --item-column film", 'no item column "film"'),
        ("train --model mf:4 --item-column 1", "different columns"),
        ("bench machine --model mf:4", "built-in classifier"),
        ("serve study --model mf:4 --address 127.0.0.1:7171 --sites 2 --rounds 1", "a study cannot train"),
    ],
)
def test_unsupported_settings_are_rejected_before_a_run_exists(workspace, command, problem):
    write(workspace.path / "ratings.csv", ROWS)
    result = workspace.run("windlass", *command.split(), "--data", "ratings.csv", code=None)
    assert result.returncode in (2, 3) and problem in result.stderr and "\nhint: " in result.stderr, result
    assert not list(workspace.path.rglob("plan.toml"))
