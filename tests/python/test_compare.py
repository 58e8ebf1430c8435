"""What `windlass compare` discloses, and how it equalizes the runs of a script."""

import shutil
from pathlib import Path

import blobs
import pytest
from watching import WIDTHS, layout_problems, open_browser
from workspace import ROOT, requires

pytestmark = pytest.mark.ci

FEDERATED = """
import numpy as np, windlass
def fit(parameters, config):
    return [parameters[0] + 0.01], 50, {}
windlass.train_clients(fit, [np.zeros(4)], clients=8, rounds=6, fraction=0.5, evaluate=lambda p: p[0][0])
"""


def compare(workspace, flags):
    blobs.write(workspace.path / "blobs")
    workspace.run("windlass", "compare", *f"{blobs.FLAGS} --servers 1 --out out {flags}".split())
    found = workspace.json("out/report.json")
    return found, {mode["name"]: mode for mode in found["modes"]}, " ".join(found["warnings"])


def test_lost_rounds_dropouts_and_runs_that_learn_nothing_are_disclosed(workspace):
    flags = "--modes fedavg,fedbuff,fedasync --client-dropout 0.7 --quorum 10 --epochs 1 --no-baselines"
    _, modes, warnings = compare(workspace, flags)
    for name, mode in modes.items():
        (run,) = mode["runs"]
        dropped = sum(client["dropped"] for client in run["client_contributions"])
        assert dropped == len(workspace.events("dropped", run["directory"])) > 50, name
        assert run["learned_nothing"] == (name == "fedavg")
    rounds = modes["fedavg"]["runs"][0]["rounds"]
    assert (
        f"fedavg abandoned {rounds} of {rounds} rounds" in warnings
        and "learned nothing, in fedavg" in warnings
    )


def test_a_worker_that_never_contributes_and_an_early_target_are_disclosed(workspace):
    flags = "--modes async,fedavg --workers 2 --clients 10 --cohort 1 --epochs 1 --evaluate-every 1500"
    _, modes, warnings = compare(workspace, f"{flags} --target 0.5 --no-baselines")
    assert modes["fedavg"]["runs"][0]["absent_workers"] == [1] and "worker 1 never contributed" in warnings
    (run,) = modes["async"]["runs"]
    assert run["target_is_upper_bound"] and run["at_target"]["seconds"] == run["curve"][1]["seconds"]
    assert "only an upper bound" in warnings


def test_clients_that_are_asked_in_excess_count_as_downloads(workspace):
    _, modes, _ = compare(workspace, "--modes fedavg --rounds 3 --ask 30 --cohort 10 --no-baselines")
    end = modes["fedavg"]["runs"][0]["at_end"]
    assert end["separate_client_bytes"] == end["payload_bytes_up"] + 90 * blobs.MODEL_BYTES
    summary = workspace.summary(modes["fedavg"]["runs"][0]["directory"])
    late = sum(tally["late"] for tally in summary["client_tallies"])
    expected = f"of 90 updates requested, {late} arrived late and {60 - late} never arrived"
    assert expected in (workspace.path / "out/report.html").read_text()


def test_tuned_modes_and_baselines_share_the_budget_and_the_test_set(workspace):
    flags = (
        "--modes sync,fedavg --clients 10 --fraction 0.5 --epochs 1.1 --lr auto --set fedavg:batch-size=16"
    )
    found, modes, warnings = compare(workspace, f"{flags} --workers 2 --feature-noise 0.5")
    assert (found["budget_examples"], found["test_examples"]) == (blobs.TRAIN, blobs.TEST)
    assert found["rate_choice"]["auto"]["validation_examples"] == blobs.TRAIN // 5
    assert [(mode["batch_size"], mode["effective_batch_size"]) for mode in modes.values()] == [
        (64, 128),
        (16, 16),
        (64, 64),
    ]
    assert "batch sizes differ (64 in sync; 16 in fedavg)" in warnings and "untuned" not in warnings
    for mode in modes.values():
        assert dict(mode["tuning"]["trials"])[mode["rate"]] == max(
            accuracy or 0 for _, accuracy in mode["tuning"]["trials"]
        )
        (run,) = mode["runs"]
        expected = blobs.accuracy(workspace.model(run["directory"]), workspace.path / "blobs")
        assert run["at_end"]["accuracy"] == pytest.approx(expected, abs=0.003)
        assert 0 <= run["at_end"]["gradient_evaluations"] - blobs.TRAIN < 128
    workspace.run(*"windlass report out --out again".split())
    assert {mode["name"]: mode["tuning"] for mode in workspace.json("again/report.json")["modes"]} == {
        name: mode["tuning"] for name, mode in modes.items()
    }
    (plan,) = workspace.path.glob("out/runs/alone-*/plan.toml")
    assert "feature_noise = 0.5" in plan.read_text()


@pytest.mark.slow
def test_a_federated_script_has_the_same_budget_in_every_mode(workspace):
    script = workspace.write(FEDERATED)
    workspace.run(
        *"windlass compare --modes fedbuff,fedavg,fedasync --workers 2 --out out --".split(), *script
    )
    found = workspace.json("out/report.json")
    runs = {mode["name"]: mode["runs"][0] for mode in found["modes"]}
    assert list(runs) == ["fedbuff", "fedavg", "fedasync"]
    assert [run["at_end"]["gradient_evaluations"] for run in runs.values()] == [6 * 4 * 50] * 3
    assert [len(run["curve"]) for run in runs.values()] == [7] * 3


@pytest.mark.parametrize(
    ("arguments", "names"),
    [
        ("--modes async,fedavg --local-steps 1 --no-baselines", ["quick"]),
        pytest.param(
            "--long --modes fedavg --local-steps 1 --seeds 1",
            ["links", "non-iid", "stragglers", "workers"],
            marks=pytest.mark.slow,
        ),
    ],
)
def test_the_comparison_script_runs_with_smaller_settings(workspace, arguments, names):
    # The copy of the script uses the installed programs instead of building them.
    shutil.copy(ROOT / "scripts/compare.sh", workspace.path)
    (workspace.path / "release").symlink_to(Path(shutil.which("windlass")).parent)
    (workspace.path / "build.sh").write_text("target=.\n")
    blobs.write(workspace.path / "blobs")
    workspace.run("./compare.sh", *f"{arguments} {blobs.FLAGS} --epochs=0.2 --lr 0.1".split())
    reports = sorted((workspace.path / "runs").glob("*/report.json"))
    assert [report.parent.name for report in reports] == [f"compare-{name}" for name in names]
    for report in reports:
        outcomes = {run["outcome"] for mode in workspace.json(report)["modes"] for run in mode["runs"]}
        assert outcomes == {"completed"}, report


@requires("playwright")
@pytest.mark.skipif(shutil.which("chromium") is None, reason="chromium is not installed")
@pytest.mark.parametrize(
    "flags",
    [
        pytest.param("--workers 2 --seeds 2", marks=pytest.mark.slow),
        "--vary workers=1,2",
        pytest.param("--vary partition=iid,dirichlet:0.5,shards:2", marks=pytest.mark.slow),
    ],
)
def test_the_first_screen_has_the_verdict_and_the_main_figure(workspace, flags):
    compare(workspace, f"--modes sync,fedavg --clients 10 --epochs 2 --target 0.7 --no-baselines {flags}")
    page = open_browser(workspace)
    page.set_viewport_size({"width": 1280, "height": 720})
    page.goto((workspace.path / "out/report.html").as_uri())
    for part in ".summary .verdict", ".summary figure > svg.wide":
        box = page.locator(part).bounding_box()
        assert box["height"] > 0 and box["y"] + box["height"] <= 720, part
    assert not any(
        page.locator(".scroll").evaluate_all("all => all.map(it => it.scrollWidth > it.clientWidth)")
    )
    for width in WIDTHS:
        page.set_viewport_size({"width": width, "height": 720})
        assert layout_problems(page) == [], width


def test_uploads_for_evaluations_are_not_training_traffic(workspace):
    source = """
    import torch, windlass.torch
    model = torch.nn.Linear(100_000, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    loader = torch.utils.data.DataLoader(torch.rand(40, 100_000), batch_size=2)
    for x in windlass.torch.join(model, optimizer, loader, evaluate=lambda model: 0.5):
        model(x).mean().backward()
        optimizer.step()
    """
    workspace.train(source, "--workers 2 --servers 1 --evaluate-every 4")
    gradients = 10 * 2 * 100_000 * 4
    # The uploads would add half as much again.
    for totals in workspace.summary(), workspace.events("evaluation point")[-1]:
        assert gradients <= totals["payload_bytes_up"] < 1.05 * gradients
        assert gradients <= totals["wire_bytes_up"] < 1.3 * gradients


@pytest.mark.slow
def test_a_comparison_in_which_every_run_fails_is_an_error(workspace):
    script = workspace.write(FEDERATED.replace("return [", "return [1 / 0 + "))
    # With `--set`, the first failure does not stop the comparison.
    command = "windlass compare --modes fedavg,fedbuff --set fedavg:servers=1 --out out --".split()
    assert "every run of the comparison has failed" in workspace.run(*command, *script, code=5).stderr
    assert len(workspace.json("out/report.json")["modes"]) == 2


def test_a_curve_ends_with_the_final_model(workspace):
    _, modes, _ = compare(workspace, "--modes async --workers 4 --seeds 3 --epochs 1 --no-baselines")
    for run in modes["async"]["runs"]:
        seconds = [point["seconds"] for point in run["curve"]]
        assert seconds[-1] == max(seconds)
        assert (
            run["curve"][-1]["loss"]
            == run["at_end"]["loss"]
            == workspace.summary(run["directory"])["test_loss"]
        )


@pytest.mark.parametrize("flag", ["--link-latency 100ms", "--server-link-rate 10mbit"])
def test_emulated_links_bound_the_time_of_a_step(workspace, flag):
    # Four gradients of 31,400 bytes also take 100 ms on the server's link.
    command = f"windlass train --model softmax --workers 4 --servers 1 --epochs 0.05 --run-dir run {flag}"
    workspace.run(*command.split())
    summary = workspace.summary()
    assert summary["training_s"] > 0.1 * (summary["steps"] - 1) > 0.9
