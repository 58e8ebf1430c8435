"""Custom aggregation rules: `--aggregate FILE:NAME`."""

import json
import re
import runpy
import shutil
import signal
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import site_script
from studies import Study, assert_identical, finish, write_csv
from test_orphans import PRELUDE, is_alive
from workspace import requires, until

from windlass import Refused
from windlass._rule import _pseudo_gradient, _Request, _Rule
from windlass._state import _attributes
from windlass._state._update import Update

CLIENTS = """
import sys, numpy as np, windlass
INITIAL = [np.full((50, 4), 0.1, np.float32), np.zeros(4, np.float32)]

def fit(arrays, config):
    client = config["client"]
    targets = [np.random.default_rng(client).normal(1, 1, a.shape).astype(np.float32) for a in arrays]
    metrics = {"loss": 1 + client / 4} | ({f"{n:064}": client for n in range(32)} if client == 1 else {})
    return [a - 0.3 * (a - t) for a, t in zip(arrays, targets)], 10 * (client + 1), metrics

if __name__ == "__main__":
    evaluate = (lambda _: 0.5) if "evaluate" in sys.argv else None
    windlass.train_clients(fit, INITIAL * int(sys.argv[1]), clients=8, rounds=5, evaluate=evaluate)
"""
# The rule abandons the second round. The file "fail" makes the fourth raise, once it has changed its state.
MOMENTUM = """
import json, os, pathlib, time

def momentum(model, updates, state):
    round, total = updates[0].round, sum(u.examples for u in updates)
    assert state.get("calls", 0) == round
    state["calls"] = round + 1
    seen = [[u.client, u.examples, u.work, u.loss, sum(u.metrics.values())] for u in updates]
    print("saw", json.dumps(seen))
    if round == 1:
        return None
    for name in model:
        state[name] = 0.5 * state.get(name, 0) + sum(u.delta[name] * (u.examples / total) for u in updates)
        model[name] -= state[name]
        before = updates[0].parameters[name] + updates[0].delta[name]
        assert abs(before - model[name] - state[name]).max() < 1e-5
    if round == 3 and os.path.exists("fail"):
        while not list(pathlib.Path(os.environ["WINDLASS_RUN_DIR"]).glob("checkpoints/*[2-9]/manifest")):
            time.sleep(0.02)
        raise ValueError("a private number")
    return model
"""
RULE = "--aggregate rules.py:momentum"
TRAIN = "train --run-dir run --mode fedavg --workers 1 --checkpoint-every 1steps --keep 9"
BUILT_IN = "--model mlp:4-8-5 --data data.csv"


@pytest.fixture
def windlass(workspace):
    workspace.write(CLIENTS)
    workspace.write(MOMENTUM, "rules.py")
    write_csv(workspace.path / "data.csv", [0, 1, 2], site_script.training_data)
    return lambda command, code=0: workspace.run("windlass", *command.split(), code=code).stderr


def momentum_oracle(model, mean_update):
    velocity = [0, 0]
    for _ in range(4):
        velocity = [0.5 * v + u for v, u in zip(velocity, mean_update(model), strict=True)]
        model = [a - v for a, v in zip(model, velocity, strict=True)]
    return model


def assert_close(found, expected, name=""):
    for a, b in zip(found, expected, strict=True):
        np.testing.assert_allclose(a, b, rtol=0, atol=1e-5, err_msg=name)


def pair(workspace, index=0):
    return [workspace.model()[f"parameter{2 * index + n}"] for n in range(2)]


@pytest.mark.ci
def test_a_failed_run_resumes_with_the_state_of_its_checkpoint(workspace, windlass):
    (workspace.path / "fail").touch()
    output = windlass(f"{TRAIN} {RULE} --shards-per-server 2 -- python script.py 1", code=5)
    assert "the rule rules.py:momentum failed in round 4: it raised ValueError" in output
    assert "[rule] ValueError: a private number" in output
    seen = [[c, 10 * (c + 1), 10 * (c + 1), 1 + c / 4, 32.0 if c == 1 else 0] for c in range(8)]
    assert f"[rule] saw {json.dumps(seen)}" in output

    assert f"pass `{RULE}`" in windlass("train --resume run -- python script.py 1", code=2)
    assert "differs" in windlass(f"train --resume run {RULE}2 -- python script.py 1", code=2)
    workspace.write(MOMENTUM.replace('"fail"', '"corrected"'), "rules.py")
    assert "rules.py has changed" in windlass(f"train --resume run {RULE} -- python script.py 1")
    assert workspace.events("restored")[-1]["checkpoint"] > 1
    script = runpy.run_path(workspace.path / "script.py")

    def mean_update(model):
        trained = zip(*(script["fit"](model, {"client": client})[0] for client in range(8)), strict=True)
        return [a - np.average(b, 0, range(1, 9)) for a, b in zip(model, trained, strict=True)]

    assert_close(pair(workspace), momentum_oracle(script["INITIAL"], mean_update))


@pytest.mark.slow
def test_a_built_in_model_trains_longer_or_from_its_plan(workspace, windlass):
    windlass(f"train --run-dir run --mode fedavg {BUILT_IN} --scale none --local-lr 1e-5 {RULE} --rounds 3")
    windlass(f"train --resume run {RULE} --rounds 5")
    windlass(f"train --plan run/plan.toml --run-dir again {RULE}")
    assert_identical(*([a for _, a in sorted(workspace.model(run).items())] for run in ("run", "again")))

    workspace.write("open('executed', 'w')", "rules.py")
    assert f"pass `{RULE}`" in windlass("train --plan run/plan.toml", code=2)
    windlass("identities --out keys --servers 1 --workers 1")
    server = "windlass-ps --identity keys/server-0.pem --plan run/plan.toml --listen 127.0.0.1:0"
    assert f"pass `{RULE}`" in workspace.run(*server.split(), code=2).stderr
    assert not (workspace.path / "executed").exists()

    (state,) = workspace.path.glob("run/checkpoints/*01/aggregator.state")
    state.write_bytes(state.read_bytes()[::-1])
    verified = workspace.run("windlass", "checkpoint", "verify", "run", code=3)
    assert "aggregator.state" in verified.stdout + verified.stderr


@pytest.mark.parametrize(
    ("flags", "code", "message"),
    [
        (f"{RULE} --mode fedbuff", 2, "--mode fedavg"),
        (f"{RULE} --mode fedavg --servers 2", 2, "--servers 1"),
        (f"{RULE} --mode fedavg --replicas 1", 2, "standbys"),
        (f"{RULE} --mode fedavg --weight-max 5", 2, "--weight-max"),
        (f"{RULE} --mode fedavg --client-weighting uniform", 2, "weight the updates in the rule"),
        ("--aggregate rules.py --mode fedavg", 2, "FILE:NAME"),
        ("--aggregate other.py:f --mode fedavg", 3, "could not read the file"),
        ("--aggregate rules.py:f --mode fedavg", 3, "does not define `f`"),
    ],
)
def test_a_mistake_is_rejected(windlass, flags, code, message):
    assert message in windlass(f"train {BUILT_IN} {flags}", code)


@pytest.mark.parametrize(
    ("result", "message"),
    [
        ([1, 2], "returned a list"),
        ({}, "lacks `w`"),
        ({"w": [1, 2], "x": 1}, "unknown name `x`"),
        ({"w": [1]}, "shape"),
        ({"w": [1, np.nan]}, "NaN"),
    ],
)
def test_a_wrong_result_is_rejected(result, message):
    with pytest.raises(Refused, match=message):
        _pseudo_gradient(_Request({"w": np.zeros(2, np.float32)}, [], b"", {}), result)


@pytest.mark.parametrize(
    "combine", [np.median, np.mean, lambda values, _: values[2]], ids=["median", "mean", "selection"]
)
def test_bounding_statistics_leaves_a_robust_rule_bitwise_identical(combine, capsys):
    rng = np.random.default_rng(0)
    before, common = rng.normal(0, [[1000], [60]], (2, 500)).astype(np.float32)
    for values in np.stack([common] * 7), np.stack([common, common + 1, common - 1, 1e6 * common]):
        free, bounded = (
            bytes(
                *_pseudo_gradient(_Request({"mean": before}, [], b"", ranges), {"mean": combine(values, 0)})
            )
            for ranges in ({}, {"mean": (values.min(0), values.max(0))})
        )
        assert free == bounded and not capsys.readouterr().err


COUNTER = """
import numpy as np, windlass
windlass.train_clients(lambda *_: ([[60], [60]], 1, {}), [np.zeros(1), np.zeros(1, int)], clients=2, rounds=1)
"""


@pytest.mark.first(1)
@pytest.mark.ci
@pytest.mark.parametrize(("plan_format", "expected"), [(12, 60), (11, 90)])
def test_momentum_moves_a_statistic_only_in_a_run_that_began_that_way(workspace, plan_format, expected):
    workspace.write(MOMENTUM, "rules.py")
    rule, plan = "--aggregate rules.py:momentum", workspace.path / "run/plan.toml"
    workspace.train(COUNTER, f"--mode fedavg --workers 1 {rule}")
    plan.write_text(re.sub(r"format = \d+", f"format = {plan_format}", plan.read_text()))
    done = workspace.run(
        *f"windlass train --resume run --rounds 3 {rule} --".split(), *workspace.write(COUNTER)
    )
    assert (workspace.model()["parameter0"], workspace.model()["parameter1"]) == (90, expected)
    assert ("within their range" in done.stdout + done.stderr) == (expected == 60)


@pytest.mark.ci
@pytest.mark.parametrize(("body", "message"), [("os._exit(9)", "exit status: 9"), ("{}", "its result lacks")])
def test_a_broken_rule_fails_the_run(workspace, windlass, body, message):
    workspace.write(f"import os\nmomentum = lambda *_: {body}", "rules.py")
    output = windlass(f"{TRAIN} {BUILT_IN} {RULE}", code=5)
    assert "rules.py:momentum failed in round 1" in output and message in output


@pytest.mark.first(1)
@pytest.mark.ci
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_blocked_rule_and_its_child_end_with_the_run(workspace, windlass, number):
    workspace.write(PRELUDE + "def momentum(*_):\n    os.fork()\n    hang()", "rules.py")
    launcher = workspace.start("windlass", *f"{TRAIN} {BUILT_IN} {RULE}".split())
    launcher.until(lambda: sum(map(is_alive, workspace.path.glob("*.alive"))) == 2)
    launcher.until(lambda: "aggregating round 1" in launcher.output)
    launcher.send_signal(number)
    until(lambda: not any(map(is_alive, workspace.path.glob("*.alive"))), seconds=60)
    if number == signal.SIGINT:
        assert f"--resume run {RULE}" in launcher.finish(130).stderr


@pytest.mark.slow
def test_a_rule_may_take_longer_than_every_timeout(workspace, windlass):
    workspace.write("import time\nmomentum = lambda model, *_: time.sleep(70) or model", "rules.py")
    timeouts = "--lease 5s --stall-timeout 5s --rejoin-timeout 5s --join-timeout 10s --round-deadline 1s"
    assert "restarting" not in windlass(f"{TRAIN} {BUILT_IN} {RULE} --rounds 1 {timeouts}")
    assert len(workspace.events("closed")) == 1


@pytest.mark.ci
def test_nodes_join_a_run_with_a_rule(workspace, windlass):
    finish(*workspace.join(CLIENTS.replace("sys.argv[1]", "1"), f"--mode fedavg {RULE}"))
    assert [event["step"] for event in workspace.events("abandoned")] == [1]


@pytest.mark.parametrize(
    "workload",
    [
        pytest.param(f"--modes sync,fedavg {BUILT_IN} --epochs 1", marks=pytest.mark.ci),
        pytest.param("--modes fedavg -- python script.py 1 evaluate", marks=pytest.mark.slow),
    ],
)
def test_a_comparison_repeats_a_run_whose_rule_has_changed(workspace, windlass, workload):
    def is_run():
        return "[rule] saw" in windlass(f"compare --out out --workers 2 --seeds 1 {RULE} {workload}")

    workspace.write(MOMENTUM, "helper.py")
    workspace.write("from helper import momentum", "rules.py")
    assert is_run() and not is_run()
    for file in workspace.path / "rules.py", workspace.path / "helper.py":
        file.write_text(file.read_text() + "\n# edited")
        assert is_run()


@pytest.mark.ci
def test_a_study_runs_only_the_rule_on_its_command_line(workspace, windlass):
    study = Study(workspace)
    (workspace.path / "fail").touch()
    study.start([0, 1], f"--rounds 5 {RULE}")
    sites = [study.site(site) for site in (0, 1)]
    assert "rules.py:momentum failed in round 4" in study.server.finish(5).stderr
    assert all("a private number" not in site.finish(5).stderr for site in sites)
    (workspace.path / "fail").unlink()
    assert f"pass `{RULE}`" in windlass("serve study", code=2)
    assert "--unset aggregate" in windlass("serve study --run second", code=2)

    (workspace.path / "moved").mkdir()
    shutil.move(workspace.path / "rules.py", workspace.path / "moved")
    finish(study.restart("--aggregate moved/rules.py:momentum"), study.site(0), study.site(1))
    expected = momentum_oracle(site_script.initial(), lambda model: site_script.mean_update(model, [0, 1])[0])
    assert_close(study.model(), expected)
    # The result is offered without the rule, and another run starts with an empty state.
    windlass("serve study")
    study.restart("--run second --rounds 1 --aggregate moved/rules.py:momentum")
    finish(study.site(0), study.site(1), study.server)


@requires("torch")
@pytest.mark.slow
def test_a_rule_gets_the_buffers_and_metrics_of_a_script_that_restarts(workspace, windlass):
    script = """
    import os, torch, windlass.torch
    open(f"pid-{windlass.rank()}", "w").write(str(os.getpid()))
    model = torch.nn.Sequential(torch.nn.Linear(4, 70), torch.nn.BatchNorm1d(70), torch.nn.Linear(70, 1))
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    loader = torch.utils.data.DataLoader(torch.randn(32, 4), 8)
    loader = windlass.torch.join(model, optimizer, loader)
    for epoch in windlass.epochs(4):
        for x in loader:
            windlass.log(rank=windlass.rank())
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
    """
    rule = """
    import os, time
    def momentum(model, updates, state):
        assert [u.metrics for u in updates] == [{"rank": 0}, {"rank": 1}], updates
        assert state.get("calls", 0) == updates[0].round
        state["calls"] = updates[0].round + 1
        if state["calls"] == 2 and not os.path.exists("killed"):
            os.rename("pid-1", "killed")
            os.kill(int(open("killed").read()), 9)
            time.sleep(15)
        return {k: sum(u.parameters[k] for u in updates) / 2 for k in model}
    """
    workspace.write(rule, "rules.py")
    workspace.train(script, f"--mode fedavg --workers 2 {RULE}")
    workspace.train(script, "--mode fedavg --workers 2", run="mean")
    assert_close(*([a for _, a in sorted(workspace.model(run).items())] for run in ("run", "mean")))


@requires("flwr")
@pytest.mark.ci
def test_twelve_strategies_match_flower_despite_a_server_restart(workspace, windlass):
    import flower_strategies

    output = windlass(f"{TRAIN} --aggregate {flower_strategies.__file__}:side_by_side -- python script.py 12")
    assert "restarting it" in output and "[rule] warning" not in output
    assert workspace.events("restored")[-1]["checkpoint"] > 1
    script = runpy.run_path(workspace.path / "script.py")
    for index, name in enumerate(flower_strategies.SETTINGS):
        assert_close(
            pair(workspace, index), flower_strategies.oracle(name, script["fit"], script["INITIAL"]), name
        )


@requires("flwr")
@pytest.mark.slow
def test_each_strategy_matches_flower_by_itself(workspace, windlass):
    import flower_strategies

    script = runpy.run_path(workspace.path / "script.py")
    for name in flower_strategies.SETTINGS:
        output = windlass(f"{TRAIN} --aggregate {flower_strategies.__file__}:{name} -- python script.py 1")
        assert "[rule] warning" not in output
        assert_close(pair(workspace), flower_strategies.oracle(name, script["fit"], script["INITIAL"]), name)
        shutil.rmtree(workspace.path / "run")


def one_round():
    model = {"w": np.zeros(2, np.float32)}
    return model, [
        Update(0, client, 1, 1, np.nan, {}, {"w": model["w"] + client}, model) for client in range(4)
    ]


@requires("flwr")
@pytest.mark.ci
def test_a_round_that_comes_again_gets_the_same_result():
    rule = _Rule("flower_strategies:FedAdam")
    first, state = rule(*one_round(), b"")
    second = rule(*one_round(), state)[0]
    assert (first["w"] != second["w"]).all()
    assert_identical([rule(*one_round(), saved)[0]["w"] for saved in (state, b"")], [second["w"], first["w"]])


@requires("flwr")
@pytest.mark.ci
def test_the_parts_of_a_strategy_without_effect_are_reported(capsys):
    from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping, FedProx

    from windlass.flower._rule import StrategyRule

    strategy = FedProx(fraction_train=0.5, min_available_nodes=9, proximal_mu=1.0)
    assert StrategyRule(strategy)(*one_round(), {})["w"].tolist() == [-1.5, -1.5]
    warnings = capsys.readouterr().err
    assert all(text in warnings for text in ("selects clients", "sends proximal-mu", "`min_available_nodes`"))
    with pytest.raises(Refused, match="no privacy"):
        StrategyRule(DifferentialPrivacyClientSideFixedClipping(strategy, 1.0, 1.0, 4))
    with pytest.raises(Refused, match="accountant"):
        StrategyRule(SimpleNamespace(strategy=strategy, accountant=object()))


def test_attributes_are_restored_but_a_corrected_setting_is_kept(capsys):
    def create(lr):
        zeros = np.zeros(2)
        rule = SimpleNamespace(lr=lr, m=zeros, v=zeros, rng=np.random.default_rng(0), lock=threading.Lock())
        return rule, _attributes.dumps(rule)

    (old, old_initial), (new, new_initial) = create(1), create(2)
    old.m, old.seen = old.rng.random(2), {3}
    _attributes.restore(new, _attributes.dumps(old, old_initial), new_initial)
    assert (new.lr, new.seen, new.rng.random()) == (2, {3}, old.rng.random())
    assert_identical([new.m, new.v], [old.m, old.v])
    assert "`lock` of SimpleNamespace will not survive" in capsys.readouterr().err
