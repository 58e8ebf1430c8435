"""Client-level differential privacy: the mechanism, its budget, and the paths that must not bypass it."""

import math
import os
import resource
import shutil
import signal
import tomllib

import numpy as np
import pytest
import ranks
import site_script
import test_flower
from studies import finish
from watching import children
from workspace import requires

pytestmark = pytest.mark.ci

TABLE = "--data table.csv --model mlp:2-2 --scale none --workers 1"
FEDAVG = "--mode fedavg"


def epsilon_of(*noises):
    """The ε at δ = 1e-5 of rounds that select all clients, given the noise multiplier of each."""
    rho = sum(1 / (2 * z * z) for z in noises)
    return min(a * rho + math.log1p(-1 / a) - math.log(1e-5 * a) / (a - 1) for a in range(2, 257))


def shown(epsilon):
    return f"ε = {math.ceil(100 * epsilon) / 100:.2f} at δ = 1e-5"


@pytest.fixture
def windlass(workspace):
    """Runs a command line in a directory with a small table."""
    rows = (f"{row % 7 / 7},{row % 2},{row % 2}\n" for row in range(1300))
    (workspace.path / "table.csv").write_text("a,b,label\n" + "".join(rows))
    return lambda line, code=0: workspace.run("windlass", *line.split(), code=code)


def planned_noise(windlass, flags):
    plan = windlass(f"plan {FEDAVG} {TABLE} --clients 1000 --dp-clip 0.3 {flags}").stdout
    return tomllib.loads(plan)["aggregator"]["privacy"]["noise"]


def test_the_noise_for_a_budget_has_the_reference_values(windlass):
    for q, z, rounds, epsilon in [
        (1, 4, 30, 6.8379),
        (0.1, 1, 100, 7.9729),
        (0.01, 1, 1000, 2.1078),
        (0.1, 0.9979, 100, 8),
    ]:
        found = planned_noise(windlass, f"--fraction {q} --rounds {rounds} --dp-epsilon {epsilon}")
        assert found == pytest.approx(z, abs=1e-4)


@pytest.mark.slow
@requires("dp_accounting")
def test_the_accountant_agrees_with_dp_accounting_on_random_settings(windlass):
    import dp_accounting as dp

    rng = np.random.default_rng(0)
    for _ in range(100):
        cohort, rounds, epsilon, delta = 10 ** rng.uniform([0, 0, -1, -9], [3.4, 4, 1.7, -4])
        cohort, rounds = min(int(cohort), 1000), int(rounds)
        flags = f"--cohort {cohort} --rounds {rounds} --dp-epsilon {epsilon} --dp-delta {delta}"
        event = dp.PoissonSampledDpEvent(cohort / 1000, dp.GaussianDpEvent(planned_noise(windlass, flags)))
        expected = dp.rdp.RdpAccountant(range(2, 257)).compose(event, rounds).get_epsilon(delta)
        assert epsilon - 1e-3 < expected < epsilon + 1e-8, flags


def test_settings_outside_the_guarantee_are_rejected(windlass):
    private = f"{FEDAVG} --clients 100 --dp-clip 1 --dp-noise 1"
    train = f"train {TABLE} {private}"
    serve = "serve s --address 127.0.0.1:1 --sites 3 --rounds 2 --data table.csv --dp-clip 1 --dp-noise 1"
    for line, message in [
        (f"train {TABLE} --dp-clip 1 --dp-noise 1", "requires `--mode fedavg`"),
        (f"train {TABLE} {FEDAVG} --dp-clip 1", "`--dp-epsilon` or `--dp-noise`"),
        (f"train {TABLE} {FEDAVG} --dp-epsilon 1", "requires `--dp-clip`"),
        (f"train {TABLE} {FEDAVG} --dp-clip nan --dp-noise 1", "`--dp-clip` cannot be"),
        (f"train {TABLE} {FEDAVG} --dp-clip 1 --dp-noise 0", "`--dp-noise` cannot be"),
        (f"train {TABLE} {FEDAVG} --dp-clip 1 --dp-epsilon 0.002", "no amount of noise"),
        (f"{train} --dp-delta 1", "`--dp-delta` cannot be"),
        (f"{train} --dp-epsilon 0.1", "a single round would exceed"),
        (f"{train} --aggregate median", "`--aggregate mean`"),
        (f"{train} --ask 12", "remove `--ask`"),
        (f"{train} --quorum 5", "remove `--quorum`"),
        (f"{train} --sampler round-robin", "remove `--sampler`"),
        (f"{train} --client-weighting examples", "remove `--client-weighting`"),
        (f"{train} --round-deadline 1s", "remove `--round-deadline`"),
        (f"{train} --push-codec int8", "remove `--push-codec`"),
        (f"{train} --target 0.9", "remove `--target`"),
        (f"{train} --missing mean", "`--missing mean`"),
        (f"train --data table.csv {private} --scale standard", "`--scale none`"),
        (f"train --data table.csv {private} --model logistic", "intercepts"),
        (f"compare {TABLE} --modes fedavg --dp-clip 1 --dp-noise 1 --lr auto", "trials of `--lr auto`"),
        (serve, "`--scale none`"),
        (f"{serve} --scale none --norm-max 5", "remove `--norm-max`"),
        (f"{serve} --scale none --target 0.9", "remove `--target`"),
        (f"{serve} --scale none --mode fedbuff", "requires `--mode fedavg`"),
    ]:
        assert message in windlass(line, code=2).stderr, line


@pytest.mark.parametrize("flags", ["", "--fraction 0.5"])
def test_whole_updates_are_clipped_and_the_noise_ignores_missing_ones(workspace, flags):
    source = """
        import numpy as np, windlass

        def fit(parameters, config):
            first, zeros, last = parameters
            a, b = [(30, 40), (0.5, 0), (np.nan, 1), (0, -1e30)][config["client"]]
            return [first + a, zeros, last + b], 1 + 100 * config["client"], {}

        windlass.train_clients(fit, [np.zeros(n, np.float32) for n in (1, 10**6, 1)], clients=4, rounds=1)
    """
    workspace.train(source, f"{FEDAVG} --workers 1 --shards-per-server 2 --dp-clip 2 --dp-noise 0.01 {flags}")
    first, noise, last = (array * (2 if flags else 4) for _, array in sorted(workspace.model().items()))
    clipped = np.array([(1.2, 1.6), (0.5, 0), (0, 0), (0, -2)])[workspace.events("opened")[0]["clients"]]
    assert [*first, *last] == pytest.approx(clipped.sum(axis=0), abs=0.12)
    assert noise.std() == pytest.approx(0.02, rel=0.01) and abs(noise.mean()) < 1.2e-4
    assert np.mean(abs(noise) > 0.04) == pytest.approx(0.0455, abs=0.002)


@pytest.mark.parametrize("kept_lines", [None, 0, -1])
def test_a_run_that_has_lost_its_releases_cannot_resume(workspace, windlass, kept_lines):
    windlass(f"train {FEDAVG} {TABLE} --dp-clip 1 --dp-noise 3 --rounds 2 --run-dir run")
    log = workspace.path / "run/decisions.jsonl"
    lines = log.read_text().splitlines(keepends=True)
    log.unlink()
    if kept_lines is not None:
        log.write_text("".join(lines[:kept_lines]))
    assert "decisions.jsonl" in windlass("train --resume run --rounds 4", code=3).stderr
    assert f"{math.ceil(100 * epsilon_of(3, 3)) / 100:.2f}" in windlass("report run --out report").stdout


def test_a_study_keeps_its_population_and_needs_its_releases(study):
    server = study.start([0], "--rounds 1 --dp-clip 1 --dp-noise 3")
    finish(study.site(0), server)
    study.serve("--rounds 2 --sites 2", is_new=False).kill()
    study.server.wait()
    assert tomllib.loads((study.path / "plan.toml").read_text())["aggregator"]["privacy"]["population"] == 1
    (study.path / "decisions.jsonl").unlink()
    assert "lacks rounds" in study.workspace.run("windlass", "serve", "study", code=3).stderr


def test_every_round_adds_its_noise_even_if_it_is_empty(workspace):
    source = """
        import numpy as np, windlass
        zeros = [np.zeros(10**4, np.float32)]
        windlass.train_clients(lambda model, _: (model, 1, {}), zeros, clients=50, rounds=49)
    """
    workspace.train(source, f"{FEDAVG} --workers 1 --cohort 1 --dp-clip 1 --dp-noise 1")
    assert [] in [event["clients"] for event in workspace.events("closed")]
    (noise,) = workspace.model().values()
    assert noise.std() == pytest.approx(7, rel=0.04)


def test_samples_and_noise_ignore_the_seed(workspace, windlass):
    flags = f"{FEDAVG} {TABLE} --dp-clip 1 --dp-noise 1 --seed 1"
    samples = []
    for run in "ab":
        windlass(f"train {flags} --clients 20 --cohort 1 --rounds 100 --client-dropout 0.2 --run-dir {run}")
        samples.append([event["clients"] for event in workspace.events("opened", run)])
        summary = workspace.summary(run)
        assert (summary["steps"], summary["privacy"]["releases"], summary["rounds_abandoned"]) == (
            100,
            100,
            0,
        )
        assert {0, 1, 2} <= {len(event["clients"]) for event in workspace.events("closed", run)}
    assert samples[0] != samples[1] and 120 < sum(map(len, samples[0] + samples[1])) < 280
    for run in "cd":
        windlass(f"train {flags} --rounds 1 --run-dir {run}")
    assert all((array != workspace.model("d")[name]).all() for name, array in workspace.model("c").items())


HOLDING = """
    import pathlib, time, numpy as np, windlass

    def fit(parameters, config):
        while config["round"] == 2 and not pathlib.Path("go").exists():
            pathlib.Path("held").touch()
            time.sleep(0.02)
        return [parameters[0] + np.nan], 1, {}

    windlass.train_clients(fit, [np.zeros(3, np.float32)], clients=2, rounds=6)
"""


@pytest.mark.parametrize("restarts", [0, 1])
def test_lost_rounds_count_against_the_budget(workspace, windlass, restarts):
    script = workspace.write(HOLDING)
    flags = f"{FEDAVG} --workers 1 --dp-clip 1 --dp-epsilon 8 --restarts {restarts} --run-dir run"
    run = workspace.start("windlass", "train", *flags.split(), "--checkpoint-every", "1h", "--", *script)
    run.until((workspace.path / "held").exists)
    os.kill(children(run, "windlass-ps")[0], signal.SIGKILL)
    (workspace.path / "go").touch()
    if not restarts:
        noise = tomllib.loads((workspace.path / "run/plan.toml").read_text())["aggregator"]["privacy"][
            "noise"
        ]
        assert f"privacy spent so far: {shown(epsilon_of(noise, noise))}" in run.finish(5).stderr
        assert (
            f"{math.ceil(100 * epsilon_of(noise, noise)) / 100}" in windlass("report run --out report").stdout
        )
        workspace.write(HOLDING.replace("rounds=6", "rounds=7"))
        run = workspace.start("windlass", "train", "--resume", "run", "--", *script)
        assert "keeps its 6 rounds, although the script asks for 7" in run.finish().stderr
    result = run.finish()
    assert "ended after 4 rounds" in result.stderr and "2 rounds lost" in result.stderr
    assert "only noise has changed the model" in result.stderr and shown(8) in result.stdout
    assert "ε does not cover the initial model, logs, metrics" in run.output
    spent = workspace.summary()["privacy"]
    assert spent["releases"] == 6 and 7.999 < spent["epsilon"] <= 8
    assert "lost 2 rounds to failures" in " ".join(windlass("report run --out final").stdout.split())


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs Linux")
def test_a_result_is_withheld_if_its_release_cannot_be_recorded(workspace):
    source = HOLDING.replace("return [", "pathlib.Path(f\"saw-{config['round']}\").touch(); return [")
    flags = (
        f"{FEDAVG} --workers 1 --dp-clip 1 --dp-noise 1 --restarts 0 --checkpoint-every never --run-dir run"
    )
    # Without the trap, the limit below would kill the server instead of failing its write.
    command = "sh", "-c", f'trap "" XFSZ; exec windlass train {flags} -- "$@"', "sh"
    run = workspace.start(*command, *workspace.write(source))
    run.until((workspace.path / "held").exists)
    size = (workspace.path / "run/decisions.jsonl").stat().st_size
    resource.prlimit(children(run, "windlass-ps")[0], resource.RLIMIT_FSIZE, (size, size))
    (workspace.path / "go").touch()
    assert "decisions.jsonl cannot be written" in run.finish(5).stderr
    assert max(workspace.path.glob("saw-*")).name == "saw-2"


def test_an_extension_continues_the_account(workspace, windlass):
    windlass(f"train {FEDAVG} {TABLE} --dp-clip 1 --dp-noise 4 --dp-epsilon 3 --rounds 2 --run-dir run")
    assert "would exceed the run's" in windlass("train --resume run --rounds 30", code=2).stderr
    assert "`--dp-noise` differs" in windlass("train --resume run --rounds 5 --dp-noise 9", code=2).stderr
    windlass("train --resume run --rounds 5")
    assert workspace.summary()["privacy"]["epsilon"] == pytest.approx(epsilon_of(*[4] * 5))


def test_a_comparison_names_what_a_discarded_run_has_spent(workspace, windlass):
    command = f"compare {TABLE} --modes fedavg --fraction 1 --rounds 2 --dp-clip 1 --dp-noise 3 --out out"
    windlass(command)
    (run,) = workspace.path.glob("out/runs/fedavg*")
    for name in "outcome.json", "model.safetensors":
        (run / name).unlink()
    assert f"which has spent {shown(epsilon_of(3, 3))}" in windlass(command).stderr


def test_a_killed_extension_leaves_a_summary_with_all_that_was_spent(study, workspace):
    server = study.start([0], "--rounds 1 --dp-clip 1 --dp-noise 2")
    finish(study.site(0), server)
    server = study.serve("--rounds 5", is_new=False)
    study.site(0, "--hold 3")
    study.wait_until_held(3, 0)
    server.kill()
    summary = workspace.summary("study")
    assert not summary["completed"] and summary["privacy"]["epsilon"] == pytest.approx(epsilon_of(2, 2, 2))
    assert "was stopped" in workspace.run("windlass", "report", "study", "--out", "report").stdout


def test_an_interrupted_study_does_not_refund_its_rounds(study):
    server = study.start([0], "--rounds 3 --dp-clip 1 --dp-noise 2")
    site = study.site(0, "--hold 1")
    study.wait_until_held(1, 0)
    server.send_signal(signal.SIGINT)
    assert f"privacy spent: {shown(epsilon_of(2))}" in server.finish(None).stderr
    server = study.serve(is_new=False)
    study.release(1)
    finish(site, server)
    assert study.workspace.summary("study")["privacy"]["epsilon"] == pytest.approx(epsilon_of(2, 2, 2))


def test_a_run_whose_budget_is_spent_gets_no_further_round(workspace, windlass):
    windlass(f"train {FEDAVG} {TABLE} --dp-clip 1 --dp-noise 4 --dp-epsilon 1.5 --rounds 9 --run-dir run")
    before, model = workspace.summary(), workspace.path / "run/model.safetensors"
    trained = model.read_bytes()
    assert "spent its privacy budget" in windlass("train --resume run", 2).stderr
    assert workspace.summary() == before and model.read_bytes() == trained

    # This is the state after a crash in the last moment.
    model.unlink()
    assert "another would exceed `--dp-epsilon`" in windlass("train --resume run").stderr
    assert workspace.summary()["privacy"] == before["privacy"]


ORDINARY = """
    import numpy as np, windlass
    {before}
    run = windlass.join(dict(w=np.zeros(2), count=[0], head=[0.0]), examples=2, local="head")
    w, count, head = run.arrays()
    for _ in windlass.epochs(9):
        assert windlass.mean(windlass.rank()) == windlass.rank()
        w, count, head = run.end_round(run.share([w + [7, 0], count + 1, head + 1], examples=2))
    run.finish([w + 4711, count, head])
    {after}
"""
QUIET = f"{FEDAVG} --dp-clip 1 --dp-noise 0.01"


@pytest.mark.parametrize("flags, rounds", [("", 9), ("--dp-epsilon 35000", 3)])
def test_a_script_changes_the_model_only_through_its_updates(workspace, flags, rounds):
    result = workspace.train(ORDINARY.format(before="", after=""), f"{QUIET} --workers 2 {flags}")
    model = workspace.model()
    assert model.keys() == {"w", "count"} and model["count"] == 0
    assert model["w"] == pytest.approx([rounds, 0], abs=0.1)
    assert "loaded or edited" in result.stderr and "each worker's own value" in result.stderr


@pytest.mark.parametrize(
    "before, after, flags, message",
    [
        ("windlass.mean(1, weight=9)", "", QUIET, "does not cover windlass.mean()"),
        ("windlass.join(dict(w=[1.0])).finish(); windlass.join(dict(w=[2.0]))", "", QUIET, "second training"),
        ("", "run._strategy.client.publish([np.ones(2, 'f4')])", QUIET, "no worker may replace the model"),
        ("", "", f"{QUIET} --cohort 1", "use `--fraction 1`"),
        ("", "", f"{FEDAVG} --dp-clip 1 --dp-epsilon 8", "add `--dp-noise`"),
        ("windlass.train_clients(id, [[1.0], [1]], clients=2, rounds=1)", "", QUIET, "integer arrays"),
        ("windlass.join(dict(running_var=[1.0]))", "", QUIET, "running statistics"),
        ("windlass.join(dict(moving_variance=[1.0]))", "", QUIET, "running statistics"),
        (
            "windlass.join(dict(w=[1.0]))._strategy.pusher.push([np.ones(1, 'f4')], 1, None, lr=9)",
            "",
            QUIET,
            "cannot set the learning rate",
        ),
    ],
)
def test_scripts_outside_the_guarantee_are_rejected(workspace, before, after, flags, message):
    flags += f" --workers {1 + ('--cohort' in flags)}"
    result = workspace.train(ORDINARY.format(before=before, after=after), flags, code=None)
    assert result.returncode and message in result.stderr, result.stderr


PYTORCH = """
    import torch, windlass.torch

    model = torch.nn.Linear(2, 1)
    model.bias.requires_grad_(False).fill_(3)
    model.register_buffer("scale", torch.tensor(2.0))
    model.register_buffer("seen", torch.tensor(0))
    optimizer = torch.optim.SGD([model.weight], lr=0.1)
    loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(torch.ones(8, 2), 4))
    for epoch in windlass.epochs(3):
        for x in loader:
            if epoch == 1:
                model.load_state_dict(model.state_dict() | dict(weight=torch.full((1, 2), 4711.0)))
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
            model.seen += 1
    model.weight.data += 4711
"""


def assert_only_weight_is_trained(model):
    assert (model["bias"], model["scale"], model["seen"]) == (3, 2, 0) and abs(model["weight"]).max() < 4


@requires("torch")
def test_pytorch_buffers_and_frozen_parameters_stay_fixed(workspace):
    assert "next clipped update" in workspace.train(PYTORCH, f"{QUIET} --workers 1").stderr
    assert_only_weight_is_trained(workspace.model())
    changing = PYTORCH.replace("model.seen +=", "model.scale +=")
    assert "scale has changed" in workspace.train(changing, f"{QUIET} --workers 1", run="b", code=5).stderr


@requires("torch")
def test_a_worker_without_its_snapshot_does_not_get_the_optimizer_state_of_another(workspace):
    source = """
        import os, pathlib, torch, windlass.torch

        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        data = torch.utils.data.DataLoader(torch.full((2, 1), 1.0 - windlass.rank()))
        loader = windlass.torch.join(model, optimizer, data, partition=False)
        for epoch in windlass.epochs(4):
            for x in loader:
                optimizer.zero_grad()
                model(x).sum().backward()
                optimizer.step()
                if windlass.rank() == 1 and epoch == 2 and not os.path.exists("killed"):
                    next(pathlib.Path("run").rglob("worker-1.state")).rename("killed")
                    os.kill(os.getpid(), 9)
        print("momentum", optimizer.state[model.weight]["momentum_buffer"].item(), "at the end")
    """
    workspace.train(source, f"{QUIET} --workers 2 --restarts 2")
    assert (workspace.path / "killed").exists() and "momentum 0.0 at the end" in workspace.log(1)


@requires("torch")
def test_a_sampler_that_moves_examples_between_clients_is_rejected(workspace):
    sampler = "torch.utils.data.DistributedSampler(range(8), 2, windlass.rank())"
    source = PYTORCH.replace("2), 4)", f"2), 2, sampler={sampler})")
    result = workspace.train(source, f"{QUIET} --workers 2", code=None)
    assert result.returncode and "every example must stay with one client" in result.stderr
    workspace.train(source.replace("rank())", "rank(), shuffle=False)"), f"{QUIET} --workers 2", run="fixed")


@requires("torch")
def test_an_embedding_table_is_rejected(workspace):
    source = """
        import torch, windlass.torch
        table = windlass.torch.Embedding(dim=1)
        windlass.torch.join(table, torch.optim.SGD(table.parameters(), lr=1))
    """
    result = workspace.train(source, f"{QUIET} --workers 1 --sync-every 2", code=2)
    assert "cannot be trained with local steps" in result.stderr


@requires("torch")
def test_a_process_group_is_rejected(workspace):
    result = ranks.train(workspace, "dist.init_process_group('gloo')", f"{QUIET} --workers 1", code=None)
    assert result.returncode and "collectives of a process group" in result.stderr


@pytest.mark.slow
@requires("torch")
def test_a_site_keeps_the_buffers_and_frozen_parameters_of_its_study(study, workspace):
    described = study.describe(*workspace.write(PYTORCH))
    server = study.serve(f"{described} --sites 1 --rounds 3 --dp-clip 1 --dp-noise 0.01")
    study.invite("s0")
    site = study.join("s0", "--", *workspace.write(PYTORCH.replace("2.0", "5.0")))
    finish(site, server)
    assert "uses the scale of the study's initial model" in site.output
    assert_only_weight_is_trained(workspace.model("study"))


@pytest.mark.slow
def test_a_study_counts_nan_as_zero_and_adds_up_its_runs(study, workspace):
    def train(server):
        finish(study.site(0), study.site(1, "--scale 1e4"), study.site(2, "--scale nan"), server)
        return server.output

    train(study.start([0, 1, 2], "--rounds 1 --quorum 3 --dp-clip 2 --dp-noise 0.01"))
    small, large = (np.append(*site_script.epoch(site_script.initial(), site)) for site in (0, 1))
    expected = (small + 2 * large / np.linalg.norm(large)) / 3
    assert np.std(np.append(*study.model()) - expected) == pytest.approx(0.02 / 3, rel=0.3)

    output = train(study.serve("--run more --rounds 9 --dp-noise 4 --dp-epsilon 1.5", is_new=False))
    assert "ended after 2 rounds, because" in output and f"privacy spent: {shown(epsilon_of(4, 4))}" in output
    assert f"all 2 runs of the study: {shown(epsilon_of(0.01, 4, 4))}" in output
    assert "would exceed" in workspace.run("windlass", "serve", "study", "--rounds", 10, code=2).stderr


@pytest.mark.slow
@requires("flwr")
@pytest.mark.parametrize(
    "strategy, message",
    [
        ("FedAvgM(server_momentum=0.5)", None),
        ("FedAvg(fraction_train=0.5)", "use `--fraction 1`"),
        ("FedAdam()", "does not support this FedAdam"),
        ("Adaptive()", "does not support this Adaptive"),
    ],
)
def test_flower_apps(workspace, strategy, message):
    app = test_flower.APP.replace("np.array(0)", "np.array(0.0)")
    run = test_flower.start(workspace, "--workers 1 --dp-clip 1 --dp-epsilon 8", app=app, strategy=strategy)
    result = run.finish(None)
    assert message in result.stderr if message else shown(8) in result.stdout, run.output


@pytest.mark.slow
@requires("flwr")
def test_a_flower_app_can_neither_have_integers_nor_edit_the_model(workspace):
    edit = 'arrays["w"] = Array(arrays["w"].numpy() + server_round)'
    editing = test_flower.replaced('fault("central", server_round)', edit)
    for app, message in [
        (test_flower.APP, "cannot add noise to integers"),
        (editing.replace("np.array(0)", "np.array(0.0)"), "must not modify the global model"),
    ]:
        result = test_flower.start(workspace, "--workers 1 --dp-clip 1 --dp-epsilon 8", app=app).finish(None)
        assert result.returncode and message in result.stderr
        shutil.rmtree(workspace.path / "run", ignore_errors=True)


@pytest.mark.slow
@requires("flwr")
@pytest.mark.parametrize("flag, rounds", [("--dp-epsilon 8", 2), ("--dp-noise 1", 4)])
def test_a_flower_app_ends_with_the_servers_model_after_a_rollback(workspace, flag, rounds):
    app = test_flower.APP.replace("np.array(0)", "np.array(0.0)")
    flags = f"--workers 1 --dp-clip 1 {flag} --checkpoint-every 1h"
    run = test_flower.start(workspace, flags, app=app, fault="wait train 3 0")
    run.until((workspace.path / "faulted").exists)
    os.kill(children(run, "windlass-ps")[0], signal.SIGKILL)
    (workspace.path / "continue").touch()
    run.finish()
    summary, weights = workspace.summary(), workspace.model()["parameter0"]
    assert (summary["rounds"], summary["privacy"]["releases"]) == (rounds, rounds + 2)
    np.testing.assert_array_equal(workspace.json("result.json")["w"], weights)
    assert summary["evaluations"][-1]["metrics"]["sum"] == pytest.approx(weights.sum())


@pytest.mark.slow
def test_softmax_regression_learns_mnist_from_a_thousand_clients(workspace, windlass):
    windlass(
        f"train {FEDAVG} --model softmax --clients 1000 --fraction 0.1 --rounds 100 --batch-size 32 "
        "--dp-clip 0.3 --dp-noise 1 --evaluate-every 100 --run-dir run"
    )
    summary = workspace.summary()
    assert (
        summary["privacy"]["epsilon"] == pytest.approx(7.9729, abs=1e-3) and summary["test_accuracy"] > 0.875
    )
