"""Sites and servers that stop and continue, against a study that runs without interruption."""

import re
import sys
import time

import pytest
import site_script
from interpreters import python_for
from studies import Study, assert_identical, finish
from workspace import requires

pytestmark = pytest.mark.ci

TORCH = """
import os, sys, time, torch, windlass.torch
windlass.declare(long_rounds=True)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.05)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
dataset = torch.utils.data.TensorDataset(torch.randn(40, 4), torch.randn(40, 1))
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(dataset, 10, shuffle=True))
for epoch in windlass.epochs(int(sys.argv[1])):
    losses = []
    for x, y in loader:
        optimizer.zero_grad()
        loss = (model(x) - y).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert os.environ.get("FAIL_AFTER") != str(epoch)
    scheduler.step()
    print(f"epoch {epoch}:", scheduler.get_last_lr(), sum(losses) / len(losses))
windlass.torch.finish(model)
"""
PLAIN_LOOP = TORCH.replace("windlass.epochs", "range").replace(" / len(losses)", "")
KERAS = """
import sys, keras, numpy as np, windlass.keras
keras.utils.set_random_seed(0)
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile(keras.optimizers.Adam(0.05), "mse")
callbacks = [
    windlass.keras.Share(),
    keras.callbacks.LearningRateScheduler(lambda epoch, lr: lr / 2),
    keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: print(f"epoch {epoch}:")),
]
x, y = np.random.rand(40, 4), np.random.rand(40)
model.fit(x, y, batch_size=10, epochs=int(sys.argv[1]), callbacks=callbacks, verbose=0)
"""
JAX = """
import sys, jax, numpy as np, windlass.jax
batches = np.random.default_rng(0).random((4, 10, 4), np.float32)
share = windlass.jax.join({"w": np.zeros(4, np.float32)})
train = {"params": share.params, "momentum": np.zeros(4, np.float32)}
for epoch in windlass.epochs(int(sys.argv[1]), state=[train]):
    for x in share.batches(batches):
        gradient = jax.grad(lambda w: ((x @ w - 1) ** 2).mean())(train["params"]["w"])
        train["momentum"] = 0.9 * train["momentum"] + gradient
        train["params"] = share({"w": train["params"]["w"] - 0.01 * train["momentum"]}, examples=10)
    train["params"] = share.end_round(train["params"])
    print(f"epoch {epoch}:")
share.finish(train["params"])
"""


def site_command(workspace):
    return [python_for((workspace.path / "train.py").read_text()), "train.py"]


def serve_script(study, script, rounds, flags=""):
    (study.workspace.path / "train.py").write_text(script)
    study.serve(f"{study.describe(*site_command(study.workspace), 1)} --sites 1 --rounds {rounds} {flags}")
    study.invite("s0")


def uninterrupted_model(workspace):
    whole = Study(workspace, "whole")
    whole.serve("--init-from first.safetensors --sites 1 --rounds 4")
    whole.invite("steady")
    finish(whole.join("steady", "--", *site_command(workspace), 4), whole.server)
    return workspace.model("whole")


@pytest.mark.parametrize(
    ("script", "rounds", "epochs"),
    [
        pytest.param(TORCH, 2, 4, id="torch-out-of-rounds", marks=requires("torch")),
        pytest.param(TORCH, 3, 2, id="torch-out-of-epochs", marks=[requires("torch"), pytest.mark.slow]),
        pytest.param(PLAIN_LOOP, 2, 4, id="plain-loop", marks=[requires("torch"), pytest.mark.slow]),
        pytest.param(KERAS, 2, 4, id="keras", marks=[requires("keras", "jax"), pytest.mark.slow]),
        pytest.param(JAX, 2, 4, id="jax", marks=[requires("jax"), pytest.mark.slow]),
    ],
)
def test_an_extended_study_matches_an_uninterrupted_one(study, script, rounds, epochs):
    serve_script(study, script, rounds)
    expected = uninterrupted_model(study.workspace)
    finish(study.join("s0", "--", *site_command(study.workspace), epochs), study.server)
    study.serve("--rounds 4", is_new=False)
    site = study.join("s0", "--", *site_command(study.workspace), 4)
    finish(site, study.server)

    assert_identical(map(study.workspace.model("study").get, expected), expected.values())
    assert script == PLAIN_LOOP or re.findall(r"epoch (\d):", site.output) == ["2", "3"]


@pytest.mark.slow
@requires("torch")
@pytest.mark.parametrize(("rounds", "flags", "epochs"), [(4, "", 3), (7, "--sync-every 2", 2)])
def test_a_site_that_fails_after_its_batches_repeats_those_steps(study, rounds, flags, epochs):
    serve_script(study, TORCH, rounds, flags)
    study.join("s0", "--", *site_command(study.workspace), 4, env={"FAIL_AFTER": "1"}).finish(5)
    site = study.join("s0", "--", *site_command(study.workspace), 4)
    finish(site, study.server)
    rates = [("1", "0.0125"), ("2", "0.00625"), ("3", "0.003125")]
    assert re.findall(r"epoch (\d): \[(\S+)\]", site.output) == rates[:epochs]
    assert study.cohorts() == [[0]] * rounds


@pytest.mark.slow
@requires("torch")
def test_a_worker_that_cannot_resume_at_the_end_of_an_epoch_starts_over(workspace):
    script = TORCH.replace("int(sys.argv[1])", "3").replace(
        'assert os.environ.get("FAIL_AFTER") != str(epoch)',
        'if epoch == 1 and not os.path.exists("killed"): os.mkdir("killed"); os.kill(os.getpid(), 9)',
    )
    output = workspace.train(script, "--mode fedavg --workers 1 --restarts 2").stderr
    assert "resumed at the end of an epoch (ZeroDivisionError" in output


def test_a_restarted_server_still_knows_the_usual_norm(study):
    study.start([0], "--rounds 3")
    site = study.site(0, "--hold 1 --scale 1e9 --scaled 1")
    study.wait_until_held(1, 0)
    server = study.restart()
    study.release(1)
    finish(site, server)
    study.assert_matches([[0], [], [0]], [0])


@pytest.mark.slow
@pytest.mark.parametrize("has_combiner", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_restarted_server_waits_for_a_site_in_a_long_epoch(study, has_combiner):
    study.serve(f"{study.describe()} --sites 2 --quorum 1 --rounds 3 --rejoin-timeout 15")
    study.invite("s0")
    study.combiner("north", [1]) if has_combiner else study.invite("s1")
    sites = [study.site(0), study.site(1, "--hold 1")]
    study.wait_until_held(1, 1)
    server = study.restart()
    server.until(lambda: "s0: joined" in server.output)
    time.sleep(18)
    study.release(1)
    finish(*sites, server)
    study.assert_matches([[0, 1]] * 3, [0, 1])


def test_an_update_that_is_sent_again_stays_stale(study):
    study.start([0, 1], "--mode fedbuff --buffer 1 --rounds 100")
    sites = [study.site(0, "--epochs 4 --hold 0 --hold 3"), study.site(1, "--epochs 1 --hold 0")]
    study.wait_until_held(0, 0, 1)
    study.release(0, site=0)
    study.wait_until_held(3, 0)
    study.server.stop()
    server = study.serve(is_new=False)
    study.release(0)
    study.release(3)
    finish(*sites, server)
    assert [push["base"] for push in study.events("applied") if push["worker"] == 1] == [0]


@pytest.mark.slow
def test_a_restarted_combiner_reports_the_validation_of_its_open_round(study):
    server = study.serve(f"{study.describe()} --sites 1 --rounds 2")
    north = study.combiner("north", [0, 1])
    sites = [study.site(site, "--hold 1") for site in (0, 1)]
    study.wait_until_held(1, 0, 1)
    north.restart()
    study.release(1)
    finish(*sites, north.server, server)
    pooled = [site_script.accuracy(model, [0, 1]) for model in site_script.oracle([[0, 1]] * 2)]
    assert [e["metrics"]["accuracy"] for e in study.events("validated")] == pytest.approx(pooled, abs=1e-6)


@pytest.mark.slow
@requires("torch")
def test_a_site_that_rejoins_after_the_last_round_keeps_its_position(study):
    serve_script(study, TORCH, 2, "--quorum 1")
    study.invite("watcher")
    # This site delays the end of the study, by not returning from its validation of the final model.
    waiting = """def validate(model, calls=[]):
    calls.append(model)
    while len(calls) == 3 and not os.path.exists("go"): time.sleep(0.05)
    return 1, 1
loader = windlass.torch.join(model, optimizer, validate=validate, loader="""
    script = TORCH.replace("loader = windlass.torch.join(model, optimizer, ", waiting)
    (study.workspace.path / "watch.py").write_text(script)
    watcher = study.join("watcher", "--validate-only", "--", sys.executable, "watch.py", 4)
    study.server.until(lambda: "watcher: joined" in study.server.output)
    study.join("s0", "--", *site_command(study.workspace), 4, env={"FAIL_AFTER": "1"}).finish(5)
    site = study.join("s0", "--", *site_command(study.workspace), 4)
    study.server.until(lambda: study.server.output.count("s0: left") == 2)
    (study.workspace.path / "go").touch()
    finish(site, watcher, study.server)

    study.serve("--rounds 3", is_new=False)
    assert re.findall(
        r"epoch (\d):", study.join("s0", "--", *site_command(study.workspace), 4).finish().stdout
    ) == ["1"]
