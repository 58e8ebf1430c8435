"""Several runs in one study, their best models, and their report."""

import csv
import re
import shutil
import signal
import sys
import time
from datetime import UTC, datetime

import numpy as np
import pytest
import site_script
from safetensors.numpy import load_file
from studies import assert_identical, finish, serve_built_in

pytestmark = pytest.mark.ci

# The only parameter counts the rounds. The arguments are the round to wait in, and each round's AUC.
COUNTER = """
import os, sys, time, numpy as np, windlass
hold, *curve = map(float, sys.argv[1:])
def validate(arrays):
    auc = curve[round(arrays[0].item())]
    return {"auc": auc, "cost": auc}, 100
run = windlass.join({"w": np.zeros(1, np.float32)}, examples=10, validate=validate)
(w,) = run.arrays()
for _ in windlass.epochs(100):
    print("at", round(w.item()), flush=True)
    while round(w.item()) == hold and not os.path.exists("go"):
        time.sleep(0.02)
    (w,) = run.end_round(run.share([w + 1], examples=10))
run.finish()
"""
COUNT = [sys.executable, "count.py"]


def serve_counter(study, flags):
    (study.workspace.path / "count.py").write_text(COUNTER)
    return study.serve(f"{study.describe(*COUNT, -1, 0)} {flags}")


def report_text(study, *arguments):
    """The text of a new report's page, without its markup."""
    study.workspace.run("windlass", "report", *arguments, "--out", "report")
    return re.sub("<[^>]*>", " ", (study.workspace.path / "report/report.html").read_text())


def round_of(study, directory, model):
    return round(load_file(study.workspace.path / directory / f"{model}.safetensors")["w"].item())


def model_in(directory):
    return list(map(load_file(directory / "model.safetensors").get, "wb"))


def run(study, name, flags=""):
    study.serve(f"--run {name} {flags}", is_new=False).finish()
    return model_in(study.path / "runs" / name)


def test_sites_that_start_once_take_part_in_every_run(study):
    started, root = time.time(), study.workspace.path
    server = study.start([0, 1], "--rounds 2")
    sites = [study.site(0, flags="--all-runs"), study.site(1, flags="--all-runs --via tcp")]
    server.finish()
    models = site_script.oracle([[0, 1]] * 4)
    (root / "first.safetensors").unlink()

    half = run(study, "half", "--lr 0.5 --rounds 1")
    assert_identical(half, [tensor / 2 for tensor in models[1]])
    # This run takes the flags of the first one, and ends with the same file, which it must still deliver.
    assert_identical(run(study, "again"), models[2])
    assert_identical(run(study, "further", "--init-from study/model.safetensors"), models[4])
    assert_identical(run(study, "again", "--rounds 3"), models[3])
    for member in ("study", "s0", "s1"):
        assert_identical(model_in(root / member), models[2])
        for name, expected in [("half", half), ("again", models[3]), ("further", models[4])]:
            assert_identical(model_in(root / member / "runs" / name), expected)

    study.workspace.run("windlass", "report", "study", "--out", "report")
    rows = study.workspace.json("report/report.json")["modes"]
    final = {"default": models[2], "half": half, "again": models[3], "further": models[4]}
    assert {row["name"]: row["runs"][0]["at_end"]["accuracy"] for row in rows} == pytest.approx(
        {name: site_script.accuracy(model, [0, 1]) for name, model in final.items()}
    )
    lines = csv.DictReader((root / "report/sites.csv").read_text().splitlines())
    assert {
        (line["run"], line["site"]): float(line["value"]) for line in lines if line["is_final"] == "true"
    } == pytest.approx(
        {
            (name, f"s{site}"): site_script.accuracy(model, [site])
            for name, model in final.items()
            for site in (0, 1)
        }
    )

    study.workspace.run("windlass", "revoke", "study", "s1", env={"SUDO_USER": "operator"})
    study.serve("--keep-serving", is_new=False)
    assert "revoked s1" in sites[1].finish(5).stderr and sites[0].poll() is None
    history = study.workspace.run("windlass", "sites", "study", "--history").stdout
    for action in [
        "invited the site s0",
        "s0 +enrolled",
        "started the run half",
        r"\(operator\) +revoked s1",
    ]:
        at = datetime.fromisoformat(re.search(f"(?m)^(.{{19}}).*{action}", history)[1]).replace(tzinfo=UTC)
        assert started - 1 <= at.timestamp() <= time.time()


def test_a_script_of_an_earlier_run_cannot_reach_a_later_one(study):
    study.start([0, 1], "--rounds 2 --quorum 1")
    stale, steady = study.site(0, "--hold 0 --scale 3"), study.site(1, flags="--all-runs")
    study.wait_until_held(0, 0)
    # Its launcher would stop the script as soon as it learns of the next run.
    stale.send_signal(signal.SIGSTOP)
    study.server.stop()
    assert study.cohorts() == []
    server = study.serve("--run next", is_new=False)
    study.release(0)
    server.until(lambda: re.search("denied a connection.*worker-0", server.output))
    stale.send_signal(signal.SIGCONT)
    assert "the organizer has started the run next" in stale.finish(5).stderr
    assert "the run default is not complete" in server.output and "s0: joined" not in server.output

    expected = site_script.oracle([[0, 1]] * 2)[-1]
    finish(study.site(0), server)
    assert_identical(model_in(study.path / "runs/next"), expected)
    server = study.serve("--run default", is_new=False)
    finish(study.site(0), server)
    assert_identical(study.model(), expected)
    assert steady.poll() is None


def test_a_site_whose_script_fails_in_one_run_joins_the_next(study):
    server = study.start([0, 1], "--rounds 2 --quorum 1")
    failing, _ = study.site(0, "--fail 1", "--all-runs"), study.site(1, flags="--all-runs")
    server.finish()
    assert "this site has left the run default" in failing.output
    assert_identical(run(study, "short", "--rounds 1"), site_script.oracle([[0, 1]])[-1])


def test_a_combiner_follows_the_runs_and_passes_on_the_best_model(study):
    server = serve_counter(study, "--sites 1 --rounds 3 --run first")
    study.combiner("north", [0], "--all-runs")
    site = study.join("s0", "--all-runs", "--", *COUNT, -1, 0.6, 0.9, 0.5, 0.7)
    server.finish()
    study.serve("--run cheap --metric cost:min", is_new=False).finish()
    site.until(lambda: "the run cheap is complete" in site.output)
    assert [round_of(study, f"s0/runs/{name}", "best") for name in ("first", "cheap")] == [1, 2]
    text = report_text(study, "north", "--metric", "auc")
    assert re.search(r"s0 +first +100 +0.7000 +0.9000 +1", text)
    rejected = study.workspace.run("windlass", "serve", "study", "--run", "x", "--mode", "fedbuff", code=2)
    assert "the combiner north" in rejected.stderr


@pytest.mark.slow
def test_a_late_site_with_hard_cases_neither_decides_the_best_model_nor_bends_the_curve(study):
    serve_counter(study, "--sites 1 --quorum 1 --rounds 4")
    study.invite("easy", "hard")
    easy = study.join("easy", "--", *COUNT, 2, 0.5, 0.9, 0.85, 0.92, 0.8)
    easy.until(lambda: "at 2" in easy.output)
    study.server.until((study.path / "candidates/round-1.safetensors").exists)
    hard = study.join("hard", "--", *COUNT, 2, 0.6, 0.6, 0.6, 0.6, 0.6)
    hard.until(lambda: "at 2" in hard.output)
    study.server.kill()
    study.server.wait()
    earlier = len(study.events("sites"))
    server = study.serve(is_new=False)

    def presences():
        return [[site["presence"] for site in event["sites"]] for event in study.events("sites")[earlier:]]

    # The server waits for the late site only once it has heard from it. The other one is a quorum.
    server.until(lambda: ["training", "training"] in presences())
    (study.workspace.path / "go").touch()
    finish(easy, hard, server)
    assert [round_of(study, member, "best") for member in ("study", "easy", "hard")] == [3] * 3
    assert "AUC 0.7600" in server.output

    text = report_text(study, "study")
    assert re.search(r"easy +default +100 +0.8000 +0.9200 +3", text) and "omit the rounds" in text
    (row,) = study.workspace.json("report/report.json")["modes"]
    assert row["name"] == "default"
    curve = row["runs"][0]["curve"]
    np.testing.assert_allclose(
        [(point["steps"], point["metrics"]["auc"]) for point in curve], [(2, 0.725), (3, 0.76), (4, 0.7)]
    )


def test_the_target_and_the_best_model_use_the_chosen_metric(study):
    server = serve_counter(study, "--sites 1 --rounds 3 --metric cost:min --target 2")
    study.invite("s0")
    study.join("s0", "--all-runs", "--", *COUNT, -1, 5, 1.5, 3, 3)
    assert "the target cost" in server.finish().stderr
    assert [round_of(study, "study", model) for model in ("best", "model")] == [1, 2]
    server = study.serve("--run typo --metric f1 --unset target", is_new=False)
    assert "no evaluation reported `f1`, only auc and cost" in server.finish().stderr


def test_mistakes_in_starting_a_run_change_nothing(study):
    study.start([0], "--rounds 1").stop()
    study.serve("--run gone", is_new=False).stop()
    shutil.rmtree(study.path / "runs/gone")
    roster = (study.path / "roster.jsonl").read_text()
    for flags, problem in [
        ("--run ../up", "invalid name"),
        ("--run Gone", "already had a run named gone"),
        ("--run default --lr 0.5", "start another run with `--run`"),
        ("--run new --unset lr", "cannot unset `lr`"),
        ("--run new --all-runs", "requires `--upstream`"),
        ("--run new --metric auc --target 90", "--target"),
    ]:
        assert problem in study.workspace.run("windlass", "serve", "study", *flags.split(), code=2).stderr
    assert (study.path / "roster.jsonl").read_text() == roster and not any((study.path / "runs").iterdir())


def test_a_site_without_the_metric_is_named_at_both_ends_and_in_the_report(study):
    server = serve_counter(study, "--sites 2 --rounds 1")
    study.invite("whole", "lacking")
    lacking = study.join("lacking", "--", *COUNT, -1, "nan", "nan")
    finish(study.join("whole", "--", *COUNT, -1, 0.5, 0.9), lacking, server)
    assert "auc is NaN" in lacking.output and "AUC 0.9000 (without lacking)" in server.output
    assert server.output.count("warning: lacking reported no valid `auc`") == 1
    assert "All means omit lacking" in study.workspace.run("windlass", "report", "study", "--out", "r").stdout


@pytest.mark.slow
def test_the_model_files_are_what_the_site_validated_despite_sparse_pulls(study):
    script = study.workspace.write("""
        import numpy as np, windlass
        def validate(arrays):
            return {"loss": abs(arrays[0].sum() - 100)}, 10
        run = windlass.join({"w": np.zeros(640, np.float32)}, examples=10, validate=validate)
        (w,) = run.arrays()
        for _ in windlass.epochs(100):
            (w,) = run.end_round(run.share([w + 1], examples=10))
        run.finish()
    """)
    server = study.serve(f"{study.describe(*script)} --sites 1 --rounds 3 --pull-codec topk:10%")
    study.invite("s0")
    study.join("s0", "--all-runs", "--", *script)
    server.finish()
    study.serve("--run buffered --mode fedbuff", is_new=False).finish()
    study.workspace.run("windlass", "report", "study", "--out", "report")
    results = study.workspace.json("report/report.json")["sites"]
    for name, directory in [("default", "s0"), ("buffered", "s0/runs/buffered")]:
        for key, file in [("is_best", "best"), ("is_final", "model")]:
            (result,) = [result for result in results if result["run"] == name and result[key]]
            w = load_file(study.workspace.path / directory / f"{file}.safetensors")["w"]
            assert result["metrics"]["loss"] == abs(w.sum() - 100) != 100


def test_the_report_names_a_site_whose_updates_were_all_rejected(study):
    server = study.start([0, 1], "--mode fedbuff --buffer 1 --rounds 2")
    sites = [study.site(0, "--hold 0"), study.site(1, "--scale nan --epochs 2")]
    server.until(lambda: len(study.events("rejection")) == 2)
    study.release(0)
    finish(*sites, server)
    text = study.workspace.run("windlass", "report", "study", "--out", "report").stdout
    assert "rejected 2 updates of s1" in text and "every client contributed" not in " ".join(text.split())


def test_runs_of_a_built_in_model_disclose_their_batch_size_and_changed_classes(study):
    server = serve_built_in(study, "--sites 1")
    study.invite("s0")
    study.join("s0", "--all-runs", "--data", "data0")
    server.finish()
    classes = ",".join(f"class{label}" for label in reversed(range(5)))
    server = study.serve(f"--run full --batch-size inf --init-from study --classes {classes}", is_new=False)
    assert "or for another order" in server.finish().stderr
    text = study.workspace.run("windlass", "report", "study", "--out", "report").stdout
    assert "10 in default; inf in full" in text


@pytest.mark.slow
def test_a_final_model_that_stays_the_best_survives_extensions_unchanged(study):
    script = study.workspace.write("""
        import numpy as np, windlass
        def validate(arrays):
            return {"loss": abs(arrays[0] - 1).sum()}, 10
        arrays = {"w": np.zeros(640, np.float32), "head": np.zeros(1, np.float32)}
        run = windlass.join(arrays, examples=10, validate=validate, local=["head"])
        w, head = run.arrays()
        for _ in windlass.epochs(100):
            w, head = run.end_round(run.share([w + 1, head + 1], examples=10))
        run.finish()
    """)
    server = study.serve(f"{study.describe(*script)} --sites 2 --quorum 1 --rounds 1 --pull-codec topk:10%")
    study.invite("steady", "away")
    study.join("steady", "--all-runs", "--", *script)
    finish(study.join("away", "--", *script), server)
    server = study.serve("--rounds 2 --sites 1 --rejoin-timeout 1", is_new=False)
    server.until(lambda: "steady has the final model" in server.output)
    server.stop()
    server = study.serve("--rounds 3 --sites 2 --quorum 2", is_new=False)
    finish(study.join("away", "--", *script), server)
    for site in ("steady", "away"):
        best = load_file(study.workspace.path / site / "best.safetensors")
        assert (best["w"] == 1).all() and best["head"] == 1
    assert study.workspace.summary("study")["evaluations"][1]["loss"] == 0
