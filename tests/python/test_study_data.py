"""Sites agree on their data before training, and reveal no statistics of too few rows."""

import json
import re
import tomllib

import numpy as np
import pytest
from studies import files_with, finish

DATA = """
import numpy as np
def data(site):
    return np.random.default_rng(site).normal([100 * site, 5], [10, 1], ([30, 70, 3, 20, 20][site], 2))
"""
SCRIPT = f"""{DATA}
import json, os, signal, sys, time, windlass
from pathlib import Path
site, quirks = int(sys.argv[1]) if sys.argv[1:] else windlass.rank(), sys.argv[2:]
x = data(site)
windlass.declare(classes=["low", "high"][:: -1 if "permuted" in quirks else 1], features=["age", "dose"])
mean = windlass.mean(x.mean(0) * (np.nan if "nan" in quirks else 1), weight=len(x))
variance = np.zeros(2)
def validate(arrays):
    return {{"variance": variance[0]}}, len(x)
run = windlass.join({{"w": np.zeros(1, np.float32)}}, examples=len(x), validate=validate)
if "hold" in quirks:
    Path(f"held-{{site}}-0").touch()
    while not Path("go-all-0").exists():
        time.sleep(0.02)
if "fewer" not in quirks:
    variance = windlass.mean(np.square(x - mean).mean(None if "shape" in quirks else 0), weight=len(x))
file = Path(f"pooled-{{site}}.json")
dies = "die" in quirks and not file.exists()
file.write_text(json.dumps([*mean, *variance]))
if dies:
    os.kill(os.getpid(), signal.SIGKILL)
(w,) = run.arrays()
for _ in windlass.epochs(2):
    assert not sys.argv[1:] or windlass.mean(site) == site
    (w,) = run.end_round(run.share([w + 1], examples=len(x)))
run.finish()
"""


def data(site):
    exec(DATA, script := {})
    return script["data"](site)


def assert_pooled(workspace, sites, over):
    rows = np.concatenate([data(site) for site in over])
    (text,) = {(workspace.path / f"pooled-{site}.json").read_text() for site in sites}
    np.testing.assert_allclose(json.loads(text), [*rows.mean(0), *rows.var(0)], rtol=1e-12)


def serve(study, flags):
    """Returns a function that starts a site."""
    command = study.workspace.write(SCRIPT)
    study.serve(f"{study.describe(*command, 4)} --rounds 2 {flags}")
    return lambda site, *quirks, flags="": study.join(
        f"s{site}", *flags.split(), "--", *command, site, *quirks
    )


def test_the_rehearsal_pools_means_before_and_after_join(workspace):
    workspace.run("windlass", "train", "--workers", 2, "--mode", "fedavg", "--", *workspace.write(SCRIPT))
    assert_pooled(workspace, [0, 1], over=[0, 1])


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("windlass.mean(1)", "requires a weight"),
        ("windlass.rank() and windlass.mean(1, 9)", "but another worker with join()"),
        ("windlass.declare(classes={'a', 'b'})", "invalid classes"),
    ],
)
def test_the_rehearsal_rejects_calls_that_a_study_would(workspace, call, error):
    command = workspace.write(f"import windlass\n{call}\nwindlass.join({{'w': [0.0]}}).finish()")
    assert error in workspace.start("windlass", "train", "--workers", 2, "--", *command).finish(5).stderr


@pytest.mark.ci
def test_all_sites_get_the_same_means_through_a_combiner_and_after_restarts(study):
    start = serve(study, "--sites 2")
    study.invite("s0", "s3")
    north = study.combiner("north", [1, 2])
    sites = [start(0, "die"), start(1, "hold"), start(2), start(3, flags="--validate-only")]
    study.wait_until_held(0, 1)
    study.server.stop()
    study.serve(is_new=False)
    study.release(0)
    finish(*sites, north.server, study.server)
    assert_pooled(study.workspace, range(3), over=[0, 1])
    assert "once training has begun" in sites[0].output
    # The site with three rows trains, but sends neither statistics nor metrics.
    assert "covers only 3 rows" in sites[2].output and "no validation metrics" in sites[2].output
    assert north.cohorts()[-1] == [0, 1]
    assert {event["worker"] for event in north.events("validation")} == {0}

    study.invite("s4")
    study.serve(is_new=False)
    finish(start(4, flags="--validate-only"), study.server)
    assert_pooled(study.workspace, range(5), over=[0, 1])


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["fedavg", pytest.param("fedbuff --buffer 2", marks=pytest.mark.slow)])
def test_only_the_site_with_other_classes_or_calls_fails(study, mode):
    start = serve(study, f"--sites 3 --mode {mode}")
    study.invite("s0", "s1", "s3")
    sites = [start(0), start(1)]
    for quirk, error in [
        ("permuted", "index 0 is 'high' here, but 'low' in the study"),
        ("nan", "cannot take NaN"),
        ("shape", "windlass.mean() of a number, but the study with windlass.mean() of shape [2]"),
    ]:
        odd = start(3, quirk)
        odd.until(lambda odd=odd, error=error: error in odd.output)
        odd.stop()
    finish(*sites)
    center = np.concatenate([data(0), data(1), data(3)]).mean(0)
    expected = [*center, *np.square(np.concatenate([data(0), data(1)]) - center).mean(0)]
    assert json.loads((study.workspace.path / "pooled-0.json").read_text()) == pytest.approx(expected)


@pytest.mark.slow
def test_a_site_that_waits_for_a_mean_rejoins_a_restarted_server(study):
    start = serve(study, "--sites 2")
    study.invite("s0", "s1")
    first, slow = start(0), start(1, "hold")
    first.until(
        lambda: (study.workspace.path / "held-1-0").exists() and "to call windlass.mean" in first.output
    )
    slow.stop()
    study.restart()
    finish(start(1), first, study.server)
    assert_pooled(study.workspace, [0, 1], over=[0, 1])


@pytest.mark.slow
def test_sites_without_a_quorum_for_their_calls_wait_for_a_correction(study):
    start = serve(study, "--sites 2")
    study.invite("s0", "s1")
    first, odd = start(0), start(1, "fewer")
    first.until(lambda: "that of another site is at the start of training" in first.output)
    odd.stop()
    finish(start(1), first, study.server)
    assert_pooled(study.workspace, [0, 1], over=[0, 1])


def test_csv_sites_fill_missing_cells_drop_columns_and_withhold_scarce_ones(study):
    root, rows = study.workspace.path, [data(site) for site in range(4)]
    rows[0][::3, 0] = rows[1][4:, 1] = rows[3][:, 0] = np.nan
    for site in range(4):
        lines = [f"MARKER{i},{age},{dose},{'ab'[i % 2]}\n" for i, (age, dose) in enumerate(rows[site])]
        (root / f"data{site}").mkdir()
        for part in "train", "test":
            (root / f"data{site}/{part}.csv").write_text(
                "name,age,dose,label\n" + "".join(lines).replace("nan", "")
            )
    (root / "sample.csv").write_text("age,dose,label\n0,0,a\n0,0,b\n")
    study.serve("--model mlp:2-2 --data sample.csv --classes a,b --sites 3 --rounds 2")
    study.invite("s0", "s1", "s2", "s3")

    def start(site, flags):
        return study.join(f"s{site}", "--data", f"data{site}", *flags.split())

    for flags, error in [
        ("", "--drop-column"),
        ("--drop-column name", "--missing mean"),
        ("--drop-column age", "the study trains on it"),
        ("--drop-column nom", "the columns are name, age"),
    ]:
        assert error in start(0, flags).finish(3).stderr
    validator = start(3, "--drop-column name --missing mean --validate-only")
    study.server.until(lambda: "s3 enrolled" in study.server.output)
    sites = [start(site, "--drop-column 1 --missing mean") for site in range(3)]
    finish(*sites, validator, study.server)

    ages, doses = np.concatenate(rows[:2])[:, 0], rows[0][:, 1]
    for site in 0, 3:
        schema = tomllib.loads((root / f"s{site}/plan.toml").read_text())["data"]["schema"]
        assert (
            schema["missing"] == schema["scale"]["means"] == pytest.approx([np.nanmean(ages), doses.mean()])
        )
        assert schema["scale"]["deviations"] == pytest.approx([np.nanstd(ages), doses.std()], rel=1e-5)
    assert [re.findall(r"--min-rows 5`: (.*)", site.output) for site in sites] == [
        [],
        ["dose"],
        ["age, dose"],
    ]
    assert study.cohorts() == [[0, 1, 2]] * 2 and not files_with("MARKER", study.path)
    final = {e["worker"]: e["metrics"] for e in study.events("validation") if e["round"] == 2}
    evaluated = study.workspace.run("windlass", "eval", "s0", "--data", "data0/test.csv", "--json").stdout
    assert json.loads(evaluated)["test_loss"] == pytest.approx(final[0]["loss"], rel=1e-4)
    assert 2 not in final
