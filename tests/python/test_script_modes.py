"""PyTorch scripts in the asynchronous and federated modes, and how a script's run starts and ends."""

import copy
import re

import numpy as np
import pytest
from faults import IMPORT_PATH, Trial, assert_identical

torch = pytest.importorskip("torch")

from differential.problem import dataset, network, sgd, train  # noqa: E402, because it imports PyTorch

pytestmark = pytest.mark.ci

IMPORTS = """
import copy, faults, torch, windlass, windlass.torch
from differential.problem import adam, batches, dataset, loss, network, sgd, train, validation_loss
from torch import nn
"""
# Each step adds 0.01 to `rising`, and leaves `idle` unchanged. A worker takes 100 steps in each training.
EDITS = f"""{IMPORTS}
import os, time

def build():
    model = nn.ParameterDict({{"rising": torch.zeros(3), "idle": torch.zeros(3)}})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = torch.utils.data.DataLoader(range(20))
    return model, optimizer, windlass.torch.join(model, optimizer, loader, share=SHARE)

def steps(model, optimizer, loader):
    for epoch in range(10):
        for _ in loader:
            optimizer.zero_grad()
            (0 * model.idle - model.rising).sum().backward()
            optimizer.step()
            yield

model, optimizer, loader = build()
model.load_state_dict({{"rising": torch.full((3,), -0.25), "idle": torch.full((3,), 5.0)}})
idle = []
# Where workers do not wait for each other, a load takes effect only when rank 0 takes its next step.
while not LOCKSTEP and windlass.rank() == 1 and not os.path.exists("loaded"):
    time.sleep(0.01)
for _ in steps(model, optimizer, loader):
    open("loaded", "w").close()
    idle.append(model.idle[0].item())
    if CLAMPS:
        with torch.no_grad():
            model.rising.clamp_(max=0.25)
windlass.torch.finish(model)
results = {{"idle while training": idle, **model.state_dict(prefix="first.")}}

model, optimizer, loader = build()
for step, _ in enumerate(steps(model, optimizer, loader)):
    if step == 33:
        best = copy.deepcopy(model.state_dict())
model.load_state_dict(best)
windlass.torch.finish(model)
faults.save({{**results, **model.state_dict(prefix="second."), "best": best["rising"]}})
"""
# Its arguments are the number of trainings and the source of the labels, which are the row numbers modulo 4.
FEDERATED = f"""{IMPORTS}
import sys
trainings, labels = int(sys.argv[1]), sys.argv[2]
examples = dataset(120)
numbered = torch.utils.data.TensorDataset(torch.arange(120), *examples.tensors)
options = {{"labels": torch.arange(120) % 4}} if labels == "argument" else {{}}
if labels == "targets":
    numbered.targets = [row % 4 for row in range(120)]
results = {{}}
for training in range(trainings):
    model = network(seed=training)
    optimizer = sgd(model)
    loader = torch.utils.data.DataLoader(numbered, batch_size=7, shuffle=True)
    loader = windlass.torch.join(model, optimizer, loader, **options)
    for epoch in range(4):
        for batch, (rows, x, y) in enumerate(loader):
            train(model, optimizer, [(x, y)])
            faults.after_step(batch, training=training, epoch=epoch, rows=rows.tolist())
    windlass.torch.finish(model)
    results.update(model.state_dict(prefix=f"{{training}}."))
faults.save(results)
"""
# Its argument is the way in which a frozen target network is refreshed, in the middle of each epoch.
TARGET_NETWORK = f"""{IMPORTS}
import sys
model = nn.ModuleDict({{"online": network(), "target": network(seed=1).requires_grad_(False)}})
optimizer = sgd(model.online)
rows = range(windlass.rank(), 120, 2)
loader = torch.utils.data.DataLoader(torch.utils.data.Subset(dataset(120), rows), 10)
if windlass.rank() == 1:  # Rank 0 reaches its first refresh before this worker has pulled.
    import time
    from windlass._strategies.pushing import Pushing
    start = Pushing.start
    Pushing.start = lambda self: (time.sleep(2), start(self))
loader = windlass.torch.join(model, optimizer, loader, partition=False, share="updates")
for epoch in range(3):
    for batch, (x, y) in enumerate(loader):
        train(model.online, optimizer, [(x, y - model.target(x))])
        if batch == 3 and sys.argv[1] == "load":
            model.target.load_state_dict(model.online.state_dict())
        elif batch == 3:
            for target, online in zip(model.target.parameters(), model.online.parameters()):
                target.copy_(online.data)
windlass.torch.finish(model)
faults.save(model.state_dict())
"""
# Each step adds 0.01 to `rising`. The test inserts what the script does to the frozen parameters.
FROZEN = f"""{IMPORTS}
model = nn.ModuleDict({{"head": nn.ParameterDict({{"rising": torch.zeros(3)}}), "frozen": network()}})
model.frozen.requires_grad_(False)
pretrained = network(seed=1).state_dict()
optimizer = torch.optim.SGD(model.head.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(range(20))
loader = windlass.torch.join(model, optimizer, loader, share="updates")
steps = 0
for epoch in range(4):
    for _ in loader:
        EDIT
        optimizer.zero_grad()
        (-model.head.rising).sum().backward()
        optimizer.step()
        steps += 1
results = copy.deepcopy(model.frozen.state_dict(prefix="training."))
windlass.torch.finish(model)
faults.save({{**results, **model.frozen.state_dict(prefix="final."), "rising": model.head.rising.data}})
"""
MANUAL_UPDATES = f"""{IMPORTS}
model = nn.Sequential(nn.BatchNorm1d(5), network())
optimizer = sgd(model)
loader = windlass.torch.join(model, optimizer, LOADER, share=SHARE)
for epoch in range(2):
    for x, y in loader or batches():
        model.zero_grad()
        loss(model, x, y).backward()
        for parameter in model.parameters():
            parameter.data -= 0.1 * parameter.grad
windlass.torch.finish(model)
"""
# Has frozen, integer and tied tensors, and a buffer that is not saved.
ASSORTED_MODEL = """
def build(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(5, 5), nn.BatchNorm1d(5), nn.Linear(5, 5), nn.Linear(5, 5), network(seed))
    model[0].requires_grad_(False)
    model[3].weight = model[2].weight
    model.register_buffer("keys", torch.randint(2**62, (3,)))
    model.register_buffer("mask", torch.rand(9) < 0.5)
    model.register_buffer("cache", torch.zeros(2), persistent=False)
    return model
"""


def loop(after_step, options=""):
    return f"""{IMPORTS}
model = network()
optimizer = sgd(model)
loader = windlass.torch.join(model, optimizer, batches(), {options})
for epoch in range(3):
    for x, y in loader:
        train(model, optimizer, [(x, y)])
        {after_step}
windlass.torch.finish(model)
"""


def error_of(workspace, source, flags):
    """Returns the standard error of a run that must fail with code 5 and leave no model."""
    launcher = f"windlass train --run-dir run {flags} --".split()
    stderr = workspace.run(*launcher, *workspace.write(source), code=5, env=IMPORT_PATH).stderr
    assert not (workspace.path / "run/model.safetensors").exists()
    return stderr


def run_federated(workspace, workers, flags="", *, trainings=1, labels="none"):
    trial = Trial(workspace, [*workspace.write(FEDERATED), trainings, labels])
    trial.run(f"--mode fedavg --workers {workers} {flags}")
    return trial


def client_batches(trial, rank, training=0):
    """The row numbers in each batch of each epoch of a client."""
    (records,) = trial.starts(rank)
    return [
        [record["rows"] for record in records if (record["training"], record["epoch"]) == (training, epoch)]
        for epoch in range(4)
    ]


def partitions(trial, workers):
    """The rows of each client. Asserts that they never change, and that none is shared or lost."""
    clients = [[sorted(sum(epoch, [])) for epoch in client_batches(trial, rank)] for rank in range(workers)]
    assert all(epochs == [epochs[0]] * 4 for epochs in clients)
    assert sorted(row for epochs in clients for row in epochs[0]) == list(range(120))
    return [epochs[0] for epochs in clients]


def assert_matches_fedavg(trial, workers, training=0, server_update=lambda name, change: change):
    """Replays the clients' batches with FedAvg in one process (McMahan et al. 2017, algorithm 1)."""
    examples, server = dataset(120), network(seed=training)
    clients = [copy.deepcopy(server) for _ in range(workers)]
    optimizers = [sgd(client) for client in clients]
    for round_batches in zip(
        *(client_batches(trial, rank, training) for rank in range(workers)), strict=True
    ):
        for client, optimizer, batches in zip(clients, optimizers, round_batches, strict=True):
            client.load_state_dict(server.state_dict())
            train(client, optimizer, [examples[rows] for rows in batches])
        weights = [sum(map(len, batches)) / 120 for batches in round_batches]
        for name, tensor in server.state_dict().items():
            mean = sum(w * client.state_dict()[name] for w, client in zip(weights, clients, strict=True))
            tensor += server_update(name, mean - tensor)
    for rank in range(workers):
        for name, tensor in server.state_dict(prefix=f"{training}.").items():
            np.testing.assert_allclose(trial.result(rank)[name], tensor, atol=1e-5, rtol=0, err_msg=name)


@pytest.mark.parametrize(
    ("flags", "share"),
    [
        ("--mode async", "auto"),
        pytest.param("--mode async", "updates", marks=pytest.mark.slow),
        pytest.param("--mode diloco --sync-every 5", "auto", marks=pytest.mark.slow),
        pytest.param("--mode fedavg", "auto", marks=pytest.mark.slow),
        pytest.param("--mode ssp", "auto", marks=pytest.mark.slow),
        pytest.param("--mode fedbuff", "auto", marks=pytest.mark.slow),
    ],
    ids=["async", "async-updates", "diloco", "fedavg", "ssp", "fedbuff"],
)
def test_loading_clamping_and_restoring_weights_take_effect(workspace, flags, share):
    clamps = (flags, share) not in [("--mode async", "auto"), ("--mode ssp", "auto")]
    settings = share, clamps, flags.split()[1] in ("diloco", "fedavg")
    trial = Trial(workspace, workspace.write(f"SHARE, CLAMPS, LOCKSTEP = {settings}{EDITS}"))
    trial.run(f"--workers 2 {flags}")
    best = trial.result(0)["best"]
    assert best.min() > 0.1
    for result in map(trial.result, range(2)):
        # Applying the loaded weights once per worker, or through the servers' momentum, would give more.
        np.testing.assert_allclose(result["idle while training"], [5] * 100, atol=1e-5)
        np.testing.assert_allclose(result["first.idle"], 5, atol=1e-5)
        if clamps:
            np.testing.assert_allclose(result["first.rising"], 0.25, atol=0.05)
        else:
            assert result["first.rising"].min() > 0.5
        np.testing.assert_array_equal(result["second.rising"], best)
        np.testing.assert_array_equal(result["second.idle"], 0)
    np.testing.assert_array_equal(workspace.model()["rising"], best)


@pytest.mark.slow
@pytest.mark.parametrize("refresh", ["load", "copy"])
def test_fedavg_with_a_target_network_matches_one_process(workspace, refresh):
    trial = Trial(workspace, [*workspace.write(TARGET_NETWORK), refresh])
    trial.run("--workers 2 --mode fedavg")
    server = torch.nn.ModuleDict({"online": network(), "target": network(seed=1).requires_grad_(False)})
    clients, examples = [copy.deepcopy(server) for _ in range(2)], dataset(120)
    optimizers = [sgd(client.online) for client in clients]
    for _ in range(3):
        for rank, (client, optimizer) in enumerate(zip(clients, optimizers, strict=True)):
            client.load_state_dict(server.state_dict())
            for batch, rows in enumerate(torch.arange(rank, 120, 2).split(10)):
                x, y = examples[rows]
                train(client.online, optimizer, [(x, y - client.target(x))])
                if batch == 3:
                    client.target.load_state_dict(client.online.state_dict())
        first, second = (client.state_dict() for client in clients)
        server.load_state_dict({name: (first[name] + second[name]) / 2 for name in first})
        if refresh == "load":
            server.target.load_state_dict(clients[0].target.state_dict())
    for name, tensor in server.state_dict().items():
        np.testing.assert_allclose(trial.result(1)[name], tensor, atol=1e-5, rtol=0, err_msg=name)


def run_frozen(workspace, edit, flags, tolerance=0):
    """Returns the workers' results, whose frozen parameters must be the pretrained ones."""
    trial = Trial(workspace, workspace.write(FROZEN.replace("EDIT", edit)))
    trial.run(f"--workers 2 {flags}")
    results = [trial.result(rank) for rank in range(2)]
    for result in results:
        for prefix in "training.", "final.":
            for name, tensor in network(seed=1).state_dict(prefix=prefix).items():
                np.testing.assert_allclose(result[name], tensor, atol=tolerance, rtol=0, err_msg=name)
    return results


@pytest.mark.slow
def test_frozen_parameters_that_only_rank_0_loads_reach_every_worker(workspace):
    edit = "if (steps, windlass.rank()) == (0, 0): model.frozen.load_state_dict(pretrained)"
    run_frozen(workspace, edit, "--mode fedavg")


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "--mode fedavg --optimizer fedadam",
        "--mode diloco --sync-every 5 --pull-codec bf16 --push-codec int8",
    ],
)
def test_frozen_parameters_stay_exact(workspace, flags):
    run_frozen(workspace, "if steps == 0: model.frozen.load_state_dict(pretrained)", flags)


@pytest.mark.parametrize("loading_ranks", [pytest.param([0], marks=pytest.mark.slow), [0, 1]])
def test_a_stale_push_in_fedasync_does_not_undo_a_load(workspace, loading_ranks):
    # Worker 1 pushes once before worker 0 loads, and its second push is from a pull before that load.
    edit = f"""import os, time
        open(f"at-{{windlass.rank()}}-{{steps}}", "w").close()
        awaited = {{(0, 0): "at-1-11", (1, 12): "at-0-1"}}.get((windlass.rank(), steps), ".")
        while not os.path.exists(awaited): time.sleep(0.01)
        if steps == 0 and windlass.rank() in {loading_ranks}: model.frozen.load_state_dict(pretrained)"""
    # Mixing a number with itself can round it.
    run_frozen(workspace, edit, "--mode fedasync", tolerance=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["", "--pull-codec f16"])
def test_loading_a_part_keeps_the_local_steps_of_the_rest(workspace, flags):
    edit = "if steps % 5 == 3: model.load_state_dict(network(seed=1).state_dict(prefix='frozen.'), False)"
    # Only worker 1 contributes, so that the loss of its steps shows.
    edit += "\n        optimizer.param_groups[0]['lr'] = 0.01 * windlass.rank()"
    for result in run_frozen(workspace, edit, f"--mode sync --sync-every 5 {flags}"):
        np.testing.assert_allclose(result["rising"], 0.2, atol=1e-5)


@pytest.mark.slow
def test_a_part_can_be_loaded_while_a_push_is_in_flight(workspace):
    edit = "if steps % 5 == 0: model.frozen.load_state_dict(pretrained)"
    for result in run_frozen(workspace, edit, "--mode diloco --sync-every 5 --in-flight 2"):
        assert result["rising"].min() > 0.4


@pytest.mark.slow
def test_a_frozen_mask_may_be_infinite(workspace):
    mask = "model.frozen.mask = nn.Parameter(torch.tensor([0, -torch.inf]), requires_grad=False)\n"
    source = FROZEN.replace("EDIT", "").replace("pretrained =", f"{mask}pretrained =")
    trial = Trial(workspace, workspace.write(source))
    trial.run("--workers 2 --mode fedavg")
    np.testing.assert_array_equal(trial.result()["final.mask"], [0, -np.inf])


@pytest.mark.slow
def test_stale_edits_of_frozen_parameters_are_not_added_up(workspace):
    # Worker 1 edits the parameters that it pulled before worker 0 pushed the same edit.
    edit = """import os, time
        if steps == 1: open(f"pushed-{windlass.rank()}", "w").close()
        if steps == 0: open(f"joined-{windlass.rank()}", "w").close()
        while steps == 0 and not os.path.exists(["joined-1", "pushed-0"][windlass.rank()]): time.sleep(0.01)
        if steps == 0: model.frozen[0].bias.fill_(7)"""
    trial = Trial(workspace, workspace.write(FROZEN.replace("EDIT", edit)))
    trial.run("--workers 2 --mode async")
    np.testing.assert_allclose(trial.result()["final.0.bias"], 7, atol=1e-5)


@pytest.mark.parametrize(
    ("mode", "share", "loader"),
    [
        ("fedavg", "auto", "batches()"),
        pytest.param("async", "auto", "batches()", marks=pytest.mark.slow),
        pytest.param("async", "updates", "None", marks=pytest.mark.slow),
    ],
)
def test_updates_without_an_optimizer_are_an_error_outside_sync(workspace, mode, share, loader):
    source = MANUAL_UPDATES.replace("LOADER", loader).replace("SHARE", repr(share))
    assert "without optimizer.step()" in error_of(workspace, source, f"--mode {mode} --workers 2")


@pytest.mark.slow
def test_updates_without_an_optimizer_warn_about_checkpoints_in_sync(workspace):
    command = workspace.write(MANUAL_UPDATES.replace("LOADER", "batches()").replace("SHARE", "'auto'"))
    result = workspace.run("windlass", "train", "--workers", 2, "--", *command, env=IMPORT_PATH)
    assert re.search(r"warning: .*without optimizer.step\(\).*checkpoints", result.stderr)


@pytest.mark.slow
def test_a_training_that_shares_nothing_warns(workspace):
    command = workspace.write(f"""{IMPORTS}
model, (x, y) = network(), dataset()[:]
windlass.torch.join(model, sgd(model), share="updates")
for p, gradient in zip(model.parameters(), torch.autograd.grad(loss(model, x, y), model.parameters())):
    p.data -= 0.1 * gradient
windlass.torch.finish(model)
""")
    result = workspace.run("windlass", "train", "--mode", "async", "--", *command, env=IMPORT_PATH)
    assert "ended without a step" in result.stderr


@pytest.mark.slow
def test_edits_between_the_backward_passes_of_a_step_are_allowed(workspace):
    perturbed = "loss(model, x, y).backward(); model[0].bias.data += 0.01; " * 3
    source = loop(perturbed + "train(model, optimizer, [(x, y)])")
    Trial(workspace, workspace.write(source)).run("--workers 2 --mode fedavg")


@pytest.mark.slow
def test_a_slow_worker_gets_the_result_of_a_training_before_the_next_one_replaces_it(workspace):
    delay = """
import time, windlass
from windlass._strategies.store import CoordinatorStore
# A worker calls this just before it fetches the result.
CoordinatorStore.wait_while = lambda *_: time.sleep(2 * windlass.rank())
"""
    trial = Trial(workspace, workspace.write(f"SHARE, CLAMPS, LOCKSTEP = 'auto', False, False{delay}{EDITS}"))
    trial.run("--workers 2 --mode async")
    np.testing.assert_array_equal(trial.result(1)["first.rising"], trial.result(0)["first.rising"])


@pytest.mark.slow
def test_fedavg_matches_one_process_in_each_of_two_trainings(workspace):
    trial = run_federated(workspace, 2, trainings=2)
    assert [len(rows) for rows in partitions(trial, 2)] == [60, 60]
    for training in range(2):
        assert_matches_fedavg(trial, 2, training)


def test_fedavg_weights_unequal_clients_by_their_examples(workspace):
    trial = run_federated(workspace, 3, "--partition lognormal:1")
    sizes = [len(rows) for rows in partitions(trial, 3)]
    assert max(sizes) > min(sizes) + 7
    assert_matches_fedavg(trial, 3)


@pytest.mark.slow
def test_a_second_step_on_a_batch_adds_nothing_to_the_weight_of_a_client(workspace):
    command = workspace.write(loop("optimizer.step()"))
    launcher = "windlass train --run-dir run --workers 2 --mode fedavg --".split()
    workspace.run(*launcher, *command, env=IMPORT_PATH)
    assert workspace.summary()["examples"] == 3 * 48


@pytest.mark.slow
@pytest.mark.parametrize("labels", ["targets", "argument"])
def test_shards_give_each_client_two_labels(workspace, labels):
    trial = run_federated(workspace, 2, "--partition shards:2", labels=labels)
    assert [len({row % 4 for row in rows}) for rows in partitions(trial, 2)] == [2, 2]
    assert_matches_fedavg(trial, 2)


@pytest.mark.slow
def test_a_partition_by_label_requires_labels(workspace):
    assert "labels=" in error_of(workspace, loop("pass"), "--mode fedavg --workers 2 --partition shards:2")


@pytest.mark.slow
def test_fedadam_matches_one_process(workspace):
    moments = {}

    def fedadam(name, change):
        """Reddi et al. 2021, algorithm 2."""
        first, second = moments.get(name, (0, 0.05**2))
        first, second = moments[name] = 0.8 * first + 0.2 * change, 0.9 * second + 0.1 * change**2
        return 0.1 * first / (second.sqrt() + 0.05)

    trial = run_federated(workspace, 2, "--optimizer fedadam:beta1=0.8,beta2=0.9,tau=0.05 --lr 0.1")
    assert_matches_fedavg(trial, 2, server_update=fedadam)


@pytest.mark.parametrize(
    "after_step",
    [
        "with torch.no_grad(): model[0].weight.clamp_(-0.1, 0.1)",
        pytest.param("model[0].weight.data.clamp_(-0.1, 0.1)", marks=pytest.mark.slow),
        pytest.param("optimizer = adam(model)", marks=pytest.mark.slow),
        pytest.param(
            "state = {0: {'momentum_buffer': torch.ones(7, 5)}}; "
            "optimizer.load_state_dict({**optimizer.state_dict(), 'state': state})",
            marks=pytest.mark.slow,
        ),
    ],
    ids=["edit", "edit-through-data", "second-optimizer", "optimizer-state"],
)
def test_sharing_gradients_rejects_what_the_servers_would_miss(workspace, after_step):
    stderr = error_of(workspace, loop(after_step, "share='gradients'"), "--mode async --workers 1")
    assert re.search(r'\nhint: .*share="updates"', stderr)


@pytest.mark.parametrize(
    "after_step",
    [
        pytest.param(
            "optimizer.param_groups[0]['lr'] = 0.01 * loss(model, x, y).item()", marks=pytest.mark.slow
        ),
        "model[0].weight.data += 0.001 * torch.randn(7, 5)",
        pytest.param(
            "loss(model, x, y).backward(); model[0].weight.grad += x.mean(0); optimizer.step()",
            marks=pytest.mark.slow,
        ),
    ],
    ids=["learning-rate", "parameters", "gradients"],
)
def test_replicas_that_drift_apart_are_an_error(workspace, after_step):
    assert "windlass.mean" in error_of(workspace, loop(after_step), "--workers 2")


@pytest.mark.slow
@pytest.mark.parametrize("first_step", [0, 70])
def test_restoring_the_best_weights_does_not_hide_drift(workspace, first_step):
    source = f"""{IMPORTS}
torch.manual_seed(0)
model = nn.Embedding(48, 5)
optimizer = sgd(model)
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(range(48), 2))
for step, rows in enumerate(rows for _ in range(12 if {first_step} else 1) for rows in loader):
    # This renormalizes the rows that the worker looks up.
    model.max_norm = 1.0 if step >= {first_step} else None
    train(model, optimizer, [(rows, torch.ones(2, 5))])
model.load_state_dict(copy.deepcopy(model.state_dict()))
windlass.torch.finish(model)
"""
    assert re.search(r"drifted apart.*max_norm", error_of(workspace, source, "--workers 2"), re.DOTALL)


@pytest.mark.parametrize(
    "mode", ["sync", *(pytest.param(mode, marks=pytest.mark.slow) for mode in ["async", "fedavg"])]
)
def test_nan_parameters_fail_the_run(workspace, mode):
    source = loop("if epoch == 1: train(model, optimizer, [(x, y * torch.nan)])")
    assert re.search("NaN|finite", error_of(workspace, source, f"--mode {mode} --workers 2"))


@pytest.mark.parametrize(
    "epochs", ["range", pytest.param("windlass.epochs", marks=pytest.mark.slow)], ids=["range", "epochs"]
)
def test_at_the_target_all_workers_stop_together_and_the_script_runs_to_its_end(workspace, epochs):
    source = f"""{IMPORTS}
model = network()
optimizer = sgd(model, lr=0.01)
evaluate = lambda model: 1 / (1 + validation_loss(model))
loader = windlass.torch.join(model, optimizer, batches(dataset(3600)), evaluate=evaluate)
steps = 0
for epoch in {epochs}(100):
    for batch in loader:
        train(model, optimizer, [batch])
        steps += 1
windlass.torch.finish(model)
faults.save({{**model.state_dict(), "steps": steps, "accuracy": evaluate(model)}})
"""
    trial = Trial(workspace, workspace.write(source))
    trial.run("--workers 2 --target 0.8 --evaluate-every 600")
    assert 0 < trial.result()["steps"] < 100 * 300
    assert trial.result()["accuracy"] > 0.75
    assert_identical(trial.result(1), trial.result(0))
    np.testing.assert_array_equal(workspace.model()["0.weight"], trial.result()["0.weight"])


@pytest.mark.parametrize(
    "mode", ["sync", *(pytest.param(mode, marks=pytest.mark.slow) for mode in ["async", "fedavg"])]
)
def test_the_model_file_loads_strictly_and_initializes_another_run(workspace, mode):
    load_file = pytest.importorskip("safetensors.torch").load_file
    command = workspace.write(f"""{IMPORTS}{ASSORTED_MODEL}
import sys
seed, epochs = map(int, sys.argv[1:])
model = build(seed)
compiled = torch.compile(model, backend="eager") if epochs else model
optimizer = sgd(model)
loader = windlass.torch.join(compiled, optimizer, batches())
results = copy.deepcopy(model.state_dict(prefix="initial."))
train(compiled, optimizer, loader, epochs)
windlass.torch.finish(compiled)
faults.save({{**results, **model.state_dict(prefix="final.")}})
""")

    def state(trial, rank, prefix):
        result = trial.result(rank)
        return {name.removeprefix(prefix): result[name] for name in result if name.startswith(prefix)}

    first = Trial(workspace, [*command, 0, 2], "first")
    first.run(f"--mode {mode} --workers 2")
    scope = {"torch": torch, "nn": torch.nn, "network": network}
    exec(ASSORTED_MODEL, scope)
    model = scope["build"](seed=1)
    model.load_state_dict(load_file(workspace.path / "first/model.safetensors"), strict=True)
    saved = {name: tensor.numpy() for name, tensor in model.state_dict().items()}
    assert_identical(saved, state(first, 0, "final."))

    second = Trial(workspace, [*command, 2, 0], "second")
    second.run(f"--mode {mode} --workers 2 --init-from first")
    for rank in range(2):
        assert_identical(state(second, rank, "initial."), saved)
