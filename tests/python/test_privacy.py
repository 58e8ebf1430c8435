"""Opacus keeps its guarantee, and the random numbers of a site do not follow from the organizer's seed."""

import json
import random

import numpy as np
import pytest
import ranks
from studies import finish
from workspace import requires

needs_torch = [requires("torch"), pytest.mark.ci]
needs_opacus = [requires("torch", "opacus"), pytest.mark.ci]

# Each step appends its noise, its batch's examples and the accountant's count. Feature 0 is the example's id.
PRIVATE = """
import contextlib, json, os, signal, sys
import opacus, torch, windlass.torch
from opacus.utils.batch_memory_manager import BatchMemoryManager
{setup}
data = torch.zeros(120, 3)
data[:, 0] = torch.arange(120)
layer, engine = torch.nn.Linear(3, 1), opacus.PrivacyEngine(accountant="rdp")
model, optimizer, loader = engine.make_private(
    module=layer, optimizer=torch.optim.SGD(layer.parameters(), lr=0.01), noise_multiplier=1, max_grad_norm=1,
    data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(data), {batch_size}), {options})
{join}
schedulers = [{schedulers}]
log = f"steps-{{windlass.rank()}}.jsonl"
for epoch in windlass.epochs(3, state=[{state}]):
    manager = BatchMemoryManager(data_loader=loader, max_physical_batch_size=4, optimizer=optimizer)
    with manager if {limits_memory} else contextlib.nullcontext(loader) as batches:
        for (x,) in batches:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
            step = dict(epoch=epoch, noise=layer.weight.grad[0, 1:].tolist(), ids=x[:, 0].tolist())
            lr = optimizer.param_groups[0]["lr"]
            step["settings"] = optimizer.noise_multiplier, optimizer.max_grad_norm, lr
            with open(log, "a") as file:
                print(json.dumps(step), file=file)
            if windlass.rank() == 0 and len(open(log).readlines()) in {kills}:
                os.kill(os.getpid(), signal.SIGKILL)
    for scheduler in schedulers:
        scheduler.step()
windlass.torch.finish(model)
result = dict(history=engine.accountant.history, expected=optimizer.expected_batch_size)
json.dump(result, open(f"result-{{windlass.rank()}}.json", "w"))
"""


def private(**changes):
    join = "loader = windlass.torch.join(model, optimizer, loader)"
    defaults = dict(setup="", batch_size=12, options="", join=join, state="", limits_memory=False, kills=[])
    return PRIVATE.format(**defaults | {"schedulers": ""} | changes)


def steps_of(workspace, rank):
    return [json.loads(line) for line in (workspace.path / f"steps-{rank}.jsonl").read_text().splitlines()]


def counted_steps(workspace, rank):
    return sum(steps for *_, steps in workspace.json(f"result-{rank}.json")["history"])


def check_partitions(workspace, steps, expected):
    ids = [{id_ for step in steps_of(workspace, rank) for id_ in step["ids"]} for rank in range(2)]
    assert not ids[0] & ids[1] and min(map(len, ids)) > 40
    result = workspace.json("result-1.json")
    assert result == {"history": [[1, 1 / steps, 3 * steps]], "expected": expected}
    pushes = [(event["examples"], event["loss"]) for event in workspace.events("applied")]
    assert pushes == [(60, None)] * 6


class TestOpacus:
    pytestmark = needs_opacus

    @pytest.mark.slow
    def test_a_site_s_accountant_spans_runs_of_different_models(self, study):
        workspace, source = study.workspace, private(setup="torch.manual_seed(0)")
        script = workspace.write(source)
        study.serve(f"{study.describe(*script)} --sites 1 --rounds 3")
        study.invite("s0")
        finish(study.join("s0", "--", *script), study.server)
        workspace.write(
            source.replace("Linear(3, 1)", "Linear(3, 2)").replace("multiplier=1", "multiplier=2")
        )
        study.serve(f"--run wider {study.describe(*script)} --sites 1 --rounds 3", is_new=False)
        finish(study.join("s0", "--", *script), study.server)
        assert workspace.json("result-0.json")["history"] == [[1, 0.1, 30], [2, 0.1, 30]]
        assert [file.parent.name for file in workspace.path.rglob("*.privacy.json")] == ["s0"]

    def test_sampling_keeps_its_rate_and_its_empty_batches_and_neither_is_sent(self, workspace):
        done = workspace.train(private(batch_size=2), "--workers 2 --servers 1 --mode fedavg")
        check_partitions(workspace, steps=60, expected=1)
        steps = steps_of(workspace, 0) + steps_of(workspace, 1)
        assert len({tuple(step["noise"]) for step in steps}) == 360
        assert any(not step["ids"] for step in steps) and "warning:" not in done.stderr

    @pytest.mark.parametrize("is_unmodified", [False, pytest.param(True, marks=pytest.mark.slow)])
    def test_a_memory_manager_reads_the_partition(self, workspace, is_unmodified):
        source = private(limits_memory=True, **({"join": ""} if is_unmodified else {}))
        ranks.start(workspace, "--workers 2 --servers 1 --mode fedavg", workspace.write(source)[1]).finish()
        check_partitions(workspace, steps=10, expected=6)

    @pytest.mark.parametrize(
        ("flags", "seed"),
        [
            ("--mode fedavg", 0),
            *(
                pytest.param(flags, seed, marks=pytest.mark.slow)
                for seed, flags in enumerate(
                    ["--mode sync", "--mode async", "--mode diloco --sync-every 4"], 1
                )
            ),
        ],
    )
    def test_no_kill_refunds_a_step_or_repeats_its_noise(self, workspace, flags, seed):
        # The seed and the accountant in state= would each bring back the past.
        kills = random.Random(seed).sample(range(1, 30), 2)
        source = private(kills=kills, setup="torch.manual_seed(0)", state="engine.accountant")
        # An elastic run could finish before the worker has restarted.
        done = workspace.train(source, f"--workers 2 --servers 1 --membership fixed --restarts 2 {flags}")
        steps = steps_of(workspace, 0)
        assert done.stderr.count("restarting it") == 2 and "fixed seed" in done.stderr
        assert counted_steps(workspace, 0) == len(steps)
        steps += steps_of(workspace, 1)
        assert len({tuple(step["noise"]) for step in steps}) == len(steps)

    def test_a_restart_continues_the_schedules_of_noise_clipping_and_learning_rate(self, workspace):
        schedulers = """opacus.schedulers.ExponentialNoise(optimizer, gamma=2),
            opacus.schedulers.LambdaGradClip(optimizer, scheduler_function=lambda epoch: epoch + 1),
            torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: 0.5**epoch)"""
        workspace.train(private(kills=[14], schedulers=schedulers), "--workers 1 --mode fedavg --restarts 2")
        found = {(step["epoch"], *step["settings"]) for step in steps_of(workspace, 0)}
        assert found == {(0, 1, 1, 0.01), (1, 2, 2, 0.005), (2, 4, 3, 0.0025)}

    def test_noise_does_not_follow_from_the_run_s_seed(self, workspace):
        for run in "ab":
            workspace.train(private(), "--workers 1 --servers 1", run=run)
        assert len({tuple(step["noise"]) for step in steps_of(workspace, 0)}) == 60

    @pytest.mark.parametrize(
        ("changes", "flags", "problem"),
        [
            ({"options": "poisson_sampling=False"}, "", "every example must stay with one worker"),
            pytest.param({}, "--membership elastic --workers-max 3", "same examples", marks=pytest.mark.slow),
            pytest.param(
                {"join": "windlass.torch.join(model, optimizer, share='average')"},
                "",
                "adds noise in optimizer.step()",
                marks=pytest.mark.slow,
            ),
        ],
    )
    def test_what_would_void_the_guarantee_is_rejected(self, workspace, changes, flags, problem):
        assert problem in workspace.train(private(**changes), f"--workers 2 {flags}", code=5).stderr


DRAWING = """
import json, os, random, signal, sys
import numpy as np, windlass
{setup}
run = windlass.join({{"w": np.zeros(1, np.float32)}}, examples=1)
for epoch in windlass.epochs(3):
    with open(f"{{sys.argv[1]}}.jsonl", "a") as file:
        print(json.dumps([random.random(), np.random.rand()]), file=file)
    if epoch == 1 and not os.path.exists(sys.argv[1] + ".killed"):
        open(sys.argv[1] + ".killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    run.end_round(run.share(run.arrays(), examples=1))
run.finish()
"""


@pytest.mark.first(1)
@pytest.mark.parametrize("is_seeded", [False, True])
def test_a_site_s_unseeded_generators_never_repeat_those_of_another_site_or_their_own(study, is_seeded):
    command = study.workspace.write(DRAWING.format(setup="np.random.seed(5)" if is_seeded else ""))
    study.serve(f"{study.describe(*command, 'sample')} --sites 2 --rounds 3 --quorum 2")
    study.invite("a", "b")
    sites = [study.join(name, "--", *command, name) for name in "ab"]
    finish(*sites, study.server)
    files = [(study.workspace.path / f"{name}.jsonl").read_text().splitlines() for name in "ab"]
    from_python, from_numpy = zip(*(json.loads(line) for lines in files for line in lines), strict=True)
    assert len(set(from_python)) == len(from_python) >= 8
    if is_seeded:
        assert set(from_numpy) == set(np.random.RandomState(5).rand(3))
    else:
        assert len(set(from_numpy)) == len(from_numpy)


CLIENTS = """
import random, numpy as np, windlass
{setup}
def fit(parameters, config):
    windlass.log(inside=7)
    noise = np.zeros((2, 4, 2), np.float32)
    noise[config["round"], config["client"]] = random.random(), np.random.rand()
    return [parameters[0] + 4 * noise], 1, {{}}
windlass.train_clients(fit, [np.zeros((2, 4, 2), np.float32)], clients=4, rounds=2)
"""


@pytest.mark.first(1)
@pytest.mark.parametrize("setup", ["", "random.seed(3); np.random.seed(3)"])
def test_simulated_clients_draw_their_own_numbers_on_any_number_of_workers(workspace, setup):
    for workers in 1, 4:
        workspace.train(
            CLIENTS.format(setup=setup), f"--mode fedavg --workers {workers}", run=f"run{workers}"
        )
    first, second = (workspace.model(f"run{workers}")["parameter0"] for workers in (1, 4))
    assert len(np.unique(first)) == 16 and np.array_equal(first, second)
    assert '"inside"' in (workspace.path / "run4/events.jsonl").read_text()


SHARED_GENERATORS = """
import functools, random, types, numpy as np, torch, windlass
modern, python, other = np.random.default_rng(0), random.Random(0), torch.Generator().manual_seed(0)
mechanism = types.SimpleNamespace(legacy=np.random.RandomState(0))
def draw():
    from_numpy = modern.random(), modern.spawn(1)[0].random(), mechanism.legacy.rand()
    return *from_numpy, python.random(), torch.rand((), generator=other).item()
order = functools.cache(lambda: modern.permutation(100).tolist())
def fit(parameters, config):
    assert order() == np.random.default_rng(0).permutation(100).tolist()
    parameters[0][config["round"], config["client"]] = draw()
    return parameters, 1, {}
windlass.train_clients(fit, [np.zeros((3, 4, 5), np.float32)], clients=4, rounds=3)
"""


@requires("torch")
def test_clients_share_only_the_first_draws_from_the_scripts_generators(workspace):
    done = workspace.train(SHARED_GENERATORS, "--mode fedavg --workers 2")
    assert all(
        f"clients use a `{library}` generator" in done.stderr for library in ("numpy", "random", "torch")
    )
    assert len(np.unique(workspace.model()["parameter0"])) == (3 * 4 - 1) * 5


OWN_GENERATOR = """
import random, numpy as np, windlass
{setup}
def fit(parameters, config):
    k = config["client"]
    return [parameters[0] + {draw}], {examples}, {{}}
windlass.train_clients(fit, [np.zeros(1)], clients=4, rounds=1)
"""
TORCH_GENERATOR = "import torch; g = [torch.Generator().manual_seed(0)]"


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("setup", "draw", "is_repeated"),
    [
        ("g = [np.random.default_rng(0)]", "g[0].random(k + 1).sum()", True),
        ("g = np.random.default_rng()", "g.random()", False),
        ("g = [np.random.default_rng(k) for k in range(4)]", "g[k].random() + np.random.rand()", False),
        pytest.param(TORCH_GENERATOR, "torch.rand((), generator=g[0]).item()", True, marks=needs_torch),
        pytest.param(
            TORCH_GENERATOR, "torch.rand((), generator=g[0].manual_seed(k)).item()", False, marks=needs_torch
        ),
    ],
)
def test_clients_that_repeat_the_numbers_of_the_scripts_generator_get_a_warning(
    workspace, setup, draw, is_repeated
):
    script = OWN_GENERATOR.format(setup=setup, draw=draw, examples=1)
    done = workspace.train(script, "--mode fedavg --workers 2")
    assert ("they draw the same numbers" in done.stderr) == is_repeated


KERAS_CLIENTS = """
import os
os.environ["KERAS_BACKEND"] = "jax"
import windlass, keras, numpy as np
dropout = keras.layers.Dropout(0.5)
def fit(parameters, config):
    parameters[0][2 * config["round"] + config["client"]] = dropout(np.ones(64), training=True)
    return parameters, 1, {}
windlass.train_clients(fit, [np.zeros((4, 64))], clients=2, rounds=2)
"""


@requires("keras", "jax")
@pytest.mark.slow
def test_simulated_clients_have_their_own_keras_dropout_masks(workspace):
    done = workspace.train(KERAS_CLIENTS, "--mode fedavg --workers 2")
    assert len(np.unique(workspace.model()["parameter0"], axis=0)) == 4 and "warning:" not in done.stderr


def test_a_client_without_examples_is_named(workspace):
    script = OWN_GENERATOR.format(setup="", draw=1, examples="abs(k - 2)")
    done = workspace.train(script, "--mode fedavg --workers 1", code=5)
    assert "returned 0 examples for client 2" in done.stderr
