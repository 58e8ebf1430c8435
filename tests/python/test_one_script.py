"""A federated script runs unchanged in a comparison, in a rehearsal and at the sites of a study."""

import csv
import re
import sys

import numpy as np
import portable_script
import pytest
from portable_script import CLIP, EPOCHS, oracle, pooled_loss
from studies import Study, finish

pytestmark = pytest.mark.ci
kinds = pytest.mark.parametrize("kind", ["join", "train_clients"])


def script(kind, *site, lr="{lr}"):
    return [sys.executable, portable_script.__file__, kind, lr, *site]


def rehearse(workspace, kind, flags, code=0):
    place = "" if "--resume" in flags else "--mode fedavg --workers 3 --run-dir run"
    return workspace.run("windlass", "train", *f"{place} {flags}".split(), "--", *script(kind), code=code)


def serve(workspace, command, flags, sites=3):
    study = Study(workspace)
    study.serve(f"{study.describe(*command)} --sites {sites} {flags}")
    study.invite(*(f"s{site}" for site in range(sites)))
    return study


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-5)


@kinds
def test_a_rehearsal_and_a_masked_study_agree_with_numpy(workspace, kind):
    flags, (models, norms) = "--rounds 4 --local-lr 0.08", oracle(4, 0.08)
    study = serve(workspace, script(kind), f"{flags} --secure-aggregation")
    sites = [study.join(f"s{n}", "--secure-aggregation", "--", *script(kind, n)) for n in range(3)]
    rehearsal = rehearse(workspace, kind, f"{flags} --init-from first.safetensors")
    finish(study.server, *sites)
    for directory in "run", "study", "s2":
        assert_close(workspace.model(directory)["parameter0"], models[-1])
    for output in rehearsal.stdout + rehearsal.stderr, *(site.output for site in sites):
        assert "warning" not in output
        assert_close(np.array(re.search("result (.*)", output)[1].split(), float), models[-1])
    assert_close(workspace.summary("study")["test_loss"], pooled_loss(models[-1]))
    assert f"{pooled_loss(models[-1]):.4f}" in rehearsal.stdout
    percentiles = np.percentile(norms, [10, 50, 90, 100], method="inverted_cdf")
    np.testing.assert_allclose(list(workspace.summary()["update_norms"].values()), percentiles, rtol=0.004)
    assert "update_norms" not in workspace.summary("study")


@pytest.mark.first(1)
@kinds
def test_a_comparison_ranks_all_federated_modes_by_the_same_callback(workspace, kind):
    flags = "--modes fedavg,fedbuff,fedasync --workers 3 --local-lr 0.08 --out out"
    flags += " --partition own" if kind == "join" else ""
    workspace.run("windlass", "compare", *flags.split(), "--", *script(kind))
    with (workspace.path / "out/curves.csv").open() as file:
        points = list(csv.DictReader(file))
    for mode in "fedbuff", "fedasync", "fedavg":
        losses = [float(point["loss"]) for point in points if point["mode"] == mode]
        (run,) = workspace.path.glob(f"out/runs/{mode}-*")
        assert_close(losses[-1], pooled_loss(workspace.model(run)["parameter0"]))
    assert_close(losses, [pooled_loss(model) for model in oracle(EPOCHS, 0.08)[0]])


def test_a_site_sends_what_its_function_returns_and_retains_its_state_after_a_crash(workspace):
    workspace.write(
        """
        import numpy as np
        def mean(model, updates, state):
            print("norms", *(np.linalg.norm(u.delta["parameter0"]) for u in updates), flush=True)
            weights = [u.examples for u in updates]
            return {n: np.average([u.parameters[n] for u in updates], 0, weights) for n in model}
        """,
        "rule.py",
    )
    command = script("train_clients")
    study = serve(workspace, command, "--rounds 8 --quorum 3 --local-lr 0.2 --aggregate rule.py:mean")
    finish(
        study.server, *(study.join(f"s{n}", "--", *command, env={"KILL": ["3", "", ""][n]}) for n in range(3))
    )
    received = np.array(" ".join(re.findall("norms (.*)", study.server.output)).split(), float)
    assert_close(received, oracle(8, 0.2)[1])
    assert received.max() == pytest.approx(CLIP, abs=1e-6) and (workspace.path / "killed").exists()


COUNTING = """
import sys, numpy as np, windlass
def fit(parameters, config):
    w, count = parameters
    config["state"]["calls"] = calls = config["state"].get("calls", 0) + 1
    print("call", calls, np.random.rand())
    return [w + (np.nan if [str(config["round"])] == sys.argv[1:] else 1), count + 1], 10, {}
evaluate = lambda parameters: ({"loss": -parameters[0][0]}, 7)
windlass.train_clients(fit, [np.zeros(1), np.array(0)], clients=5, rounds=1, evaluate=evaluate)
"""


def test_a_site_forgets_a_discarded_update_and_draws_secret_numbers(workspace):
    command = workspace.write(COUNTING)
    study = serve(workspace, command, "--rounds 4 --optimizer momentum --lr 1", sites=1)
    calls = re.findall(r"call (\d) (.*)", study.join("s0", "--", *command, 1).finish().stdout)
    study.server.finish()
    assert [count for count, _ in calls] == ["1", "2", "2", "3"]
    assert workspace.model("study")["parameter1"] == 3 < workspace.model("study")["parameter0"]

    study.serve("--run again --mode fedbuff --rounds 2 --keep-serving", is_new=False)
    again = re.findall(r"call (\d) (.*)", study.join("s0", "--", *command).finish().stdout)
    assert [count for count, _ in again[:2]] == ["1", "2"] and not set(again) & set(calls)
    study.invite("late")
    study.join("late", "--validate-only", "--", *command).finish()
    assert "late has validated" in study.server.output


def test_a_site_gets_a_learning_rate_only_if_both_sides_agree(workspace):
    study = serve(workspace, script("train_clients"), "--rounds 1", sites=1)
    assert "--local-lr" in study.join("s0", "--", *script("train_clients")).finish(code=2).stderr
    study.server.stop()
    for invalid in "1;id", "nan", "0":
        workspace.run("windlass", "serve", "study", "--run", "second", "--local-lr", invalid, code=2)
    study.serve("--run second --local-lr 0.5", is_new=False)
    assert "uses its own" in study.join("s0", "--", *script("train_clients", lr=0.1)).finish().stderr
    assert "--local-lr" in rehearse(workspace, "join", "", code=2).stderr


STEPS = """
import time, numpy as np, windlass
run = windlass.join({{"w": np.zeros(1)}}, examples=1, validate=lambda a: ({{"loss": -a[0][0]}}, 10))
(w,) = run.arrays()
for _ in windlass.epochs({}):
    time.sleep(0.01)
    (w,) = run.end_round(run.share([w + 1], examples=1))
"""


def test_a_rehearsal_spends_its_privacy_budget_in_its_rounds(workspace):
    done = workspace.train(STEPS.format(9), "--mode fedavg --workers 2 --rounds 3 --dp-clip 1 --dp-epsilon 4")
    summary = workspace.summary()
    assert summary["rounds"] == 3 and 3.95 < summary["privacy"]["epsilon"] <= 4
    assert "warning" not in done.stderr and "update_norms" not in summary


def test_a_rehearsal_stops_at_a_validated_target(workspace):
    done = workspace.train(STEPS.format(50_000), "--mode fedavg --workers 2 --metric loss --target=-5")
    assert 5 <= workspace.summary()["rounds"] < 50_000 and "warning" not in done.stderr


def test_missing_rounds_are_reported(workspace):
    assert "2 of 5 rounds" in workspace.train(STEPS.format(2), "--mode fedavg --workers 2 --rounds 5").stderr
    report = workspace.run("windlass", "report", "run", "--out", "report")
    assert "2 of 5 planned rounds" in report.stdout + report.stderr


def test_the_summary_of_an_extended_run_covers_both_launches(workspace):
    rehearse(workspace, "train_clients", "--rounds 3 --local-lr 0.08")
    first = workspace.summary()
    rehearse(workspace, "train_clients", "--resume run --rounds 6 --local-lr 0.08")
    assert workspace.summary()["payload_bytes_up"] == 2 * first["payload_bytes_up"] > 0
    assert_close(workspace.model()["parameter0"], oracle(6, 0.08)[0][-1])


def test_a_private_run_divides_by_the_sites_that_the_study_has_now(workspace):
    command = workspace.write(STEPS.format(9))
    study = serve(workspace, command, "--rounds 1", sites=1)
    study.invite("s1", "s2")
    study.restart("--keep-serving")
    finish(*(study.join(f"s{n}", "--", *command) for n in range(3)))
    study.restart("--run private --dp-clip 2 --dp-noise 0.01")
    finish(study.server, *(study.join(f"s{n}", "--", *command) for n in range(3)))
    assert workspace.model("study/runs/private")["w"] == pytest.approx(1, abs=0.1)
    assert "[private-population]" not in study.server.output
    server = study.serve("--run few --sites 2 --dp-clip 2 --dp-noise 1", is_new=False)
    server.until(lambda: "[private-population]" in server.output)


BATCH_NORM = """
import numpy as np, windlass
fit = lambda arrays, config: ([arrays[0], np.full(2, 0.01), arrays[2] + 1], 10, {})
evaluate = lambda arrays: {"loss": np.sqrt(arrays[1]).sum(), "accuracy": 1}
windlass.train_clients(fit, [np.zeros(2), np.ones(2), np.array(0)], clients=1, rounds=2, evaluate=evaluate)
"""


@pytest.mark.parametrize("flags", ["", "--optimizer momentum --lr 1"])
def test_a_variance_bypasses_the_optimizer_of_the_servers(workspace, flags):
    workspace.train(BATCH_NORM, f"--mode fedavg --workers 1 {flags}")
    assert workspace.model()["parameter1"] == pytest.approx(0.01)
