"""With default flags, a run that loses a process ends as an undisturbed one does, or says how to continue."""

import os
import random
import re
import shlex
import signal
import time

import pytest
from faults import IMPORT_PATH, servers_of
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]

# Each step adds 1 to the weight, so the model counts its steps. An epoch has 4 on each worker.
STEPS = 20
COMMON = """
import json, os, time, faults, windlass
rank = windlass.rank()

def after_step():
    faults.append(f"steps-{rank}", os.getpid())
    time.sleep(0.03)

def after_epoch(epoch, weight, record):
    record["epochs"] = [*record["epochs"], epoch]
    is_best = abs(epoch - 1) < record["best"]
    record["best"] = min(record["best"], abs(epoch - 1))
    files = {"epochs.json": record["epochs"]} | ({"best.json": [epoch, weight]} if is_best else {})
    for name, contents in files.items() if rank == 0 else []:
        with open(name, "w") as file:
            json.dump(contents, file)

record = {"best": 9, "epochs": []}
"""
TORCH = f"""{COMMON}
import torch, windlass.torch
from torch.utils.data import DataLoader, DistributedSampler
data = torch.ones(16, 1)
model = layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)

def train(epoch):
    for inputs in loader:
        optimizer.zero_grad()
        (-model(inputs).mean()).backward()
        optimizer.step()
        after_step()
    after_epoch(epoch, layer.weight.item(), record)
"""
JOINED = f"""{TORCH}
loader = windlass.torch.join(model, optimizer, DataLoader(data, 2))
LOOP
windlass.torch.finish(model)
"""
SCRIPTS = {
    "plain": JOINED.replace("LOOP", "for epoch in range(5): train(epoch)"),
    "epochs": JOINED.replace("LOOP", "for epoch in windlass.epochs(5, state=[record]): train(epoch)"),
    "ddp": f"""{TORCH}
torch.distributed.init_process_group("gloo")
loader = DataLoader(data, 2, sampler=DistributedSampler(data))
model = torch.nn.parallel.DistributedDataParallel(layer)
for epoch in range(5): train(epoch)
""",
    "keras": f"""{COMMON}
import keras, numpy as np, windlass.keras
layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
model = keras.Sequential([keras.Input((1,)), layer])
model.compile(keras.optimizers.SGD(1.0), loss=lambda _, output: -output)

class Record(keras.callbacks.Callback):
    def on_train_begin(self, logs): self.record = dict(record)
    def on_train_batch_end(self, batch, logs): after_step()
    def on_epoch_end(self, epoch, logs): after_epoch(epoch, model.get_weights()[0].item(), self.record)

x, y = windlass.shard(np.ones((16, 1)), np.ones((16, 1)))
model.fit(x, y, batch_size=2, epochs=5, verbose=0, callbacks=[Record(), windlass.keras.Share()])
""",
}


def start(workspace, source, mode, flags=""):
    every = "2steps" if mode == "fedavg" else "3steps"
    python, script = workspace.write(source)
    is_ddp = "init_process_group" in source
    script = [python, "-m", "windlass", script] if is_ddp else [python, script]
    checkpoints = [] if is_ddp else ["--checkpoint-every", every]
    command = ["windlass", "train", "--run-dir", "run", "--workers", 2, "--mode", mode, *checkpoints]
    return workspace.start(*command, *flags.split(), "--", *script, env=IMPORT_PATH)


def pids(workspace, rank):
    """The process that took each of a worker's steps."""
    file = workspace.path / f"steps-{rank}"
    return [int(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def kill(workspace, launcher, victim, step):
    rank = 0 if victim == "server" else victim
    launcher.until(lambda: len(pids(workspace, rank)) >= step)
    try:
        os.kill(
            servers_of(launcher.pid)[0] if victim == "server" else pids(workspace, rank)[-1], signal.SIGKILL
        )
    except (ProcessLookupError, IndexError):
        assert len(pids(workspace, rank)) == STEPS, "only a process that has finished is gone"


def assert_undisturbed(workspace, mode, run="run"):
    (weight,) = workspace.model(run).values()
    # Async adds up the steps of both workers, and the other modes average them.
    assert weight.item() == (2 * STEPS if mode == "async" else STEPS)
    assert workspace.json("epochs.json") == list(range(5))
    epoch, weight = workspace.json("best.json")
    assert epoch == 1 and (weight == 8 or mode == "async")


def run_printed(workspace, errors, action):
    command = re.search(rf"{action} with: (.*)", errors)[1]
    return workspace.run(*shlex.split(command), env=IMPORT_PATH)


def assert_stopped_with_commands(workspace, errors, mode):
    if "resume with" in errors:
        run_printed(workspace, errors, "resume")
    else:
        assert "the final model is saved" in errors or not workspace.events("applied"), errors
    run_printed(workspace, errors, "start over")
    (new_run,) = workspace.path.glob("runs/*")
    assert_undisturbed(workspace, mode, new_run)


def sweep():
    in_ci = [("plain", "sync"), ("epochs", "fedavg"), ("ddp", "async")]
    for script in SCRIPTS:
        for mode in "sync", "async", "fedavg":
            for seed in range(4):
                marks = [] if seed == 0 and (script, mode) in in_ci else [pytest.mark.slow]
                yield pytest.param(
                    script, mode, seed, marks=marks + [requires("keras")] * (script == "keras")
                )


@pytest.mark.parametrize(("script", "mode", "seed"), list(sweep()))
def test_a_kill_at_a_random_moment_never_changes_the_result(workspace, script, mode, seed):
    draws = random.Random(f"{script} {mode} {seed}")
    launcher = start(workspace, SCRIPTS[script], mode)
    step, victim = draws.randint(1, STEPS), "server" if seed % 2 else draws.randint(0, 1)
    launcher.until(lambda: len(pids(workspace, 0 if victim == "server" else victim)) >= step)
    time.sleep(draws.uniform(0, 0.04))
    kill(workspace, launcher, victim, step)
    done = launcher.finish(None)
    if done.returncode == 0:
        assert_undisturbed(workspace, mode)
    else:
        assert done.returncode == 5, done.stderr
        assert_stopped_with_commands(workspace, done.stderr, mode)


def killing_itself(loop, step=14):
    """Worker 1 is killed once in this step, which in fedavg is in the middle of a round."""
    hook = f"""
def after_step():
    faults.append(f"steps-{{rank}}", os.getpid())
    if rank == 1 and len(open("steps-1").readlines()) == {step}:
        while '"checkpoint"' not in open("run/events.jsonl").read(): time.sleep(0.02)
        faults.kill_once("worker")
"""
    return JOINED.replace("LOOP", hook + loop)


UNLISTED = "for epoch in windlass.epochs(5): train(epoch)"
LISTED = "for epoch in windlass.epochs(5, state=[record]): train(epoch)"
SUMMING = """
for epoch in windlass.epochs(5):
    total = 0
    for inputs in loader:
        (-model(inputs).mean()).backward()
        optimizer.step()
        total += 1
        after_step()
"""
# Outside sync, `state=` is saved less often than the worker pushes.
COUNTING = SUMMING.replace("(5)", "(5, state=[record])").replace("total += 1", "record['best'] += 1")


@pytest.mark.first(1)
@pytest.mark.parametrize("mode", ["sync", pytest.param("async", marks=pytest.mark.slow), "fedavg"])
def test_a_script_whose_variables_are_saved_continues(workspace, mode):
    start(workspace, killing_itself(LISTED), mode).finish()
    assert len(set(pids(workspace, 1))) == 2 and len(pids(workspace, 1)) < 14 + STEPS
    assert_undisturbed(workspace, mode)


@pytest.mark.first(2)
@pytest.mark.parametrize(
    ("loop", "mode", "reason"),
    [
        ("for epoch in range(5): train(epoch)", "async", "does not loop over windlass.epochs()"),
        pytest.param(UNLISTED, "sync", "changes `record`", marks=pytest.mark.slow),
        pytest.param(UNLISTED, "fedavg", "changes `record`", marks=pytest.mark.slow),
        pytest.param(
            f"best = torch.tensor(9.0)\n{LISTED}; best = best - 1",
            "sync",
            "changes `best`",
            marks=pytest.mark.slow,
        ),
        (f"{LISTED}; open('log.csv', 'a').close()", "sync", "appends to log.csv"),
        pytest.param(SUMMING, "sync", "without its latest `total`", marks=pytest.mark.slow),
        (COUNTING, "async", "without its latest `record`"),
    ],
    ids=["plain", "unlisted", "unlisted-fedavg", "tensor", "appends", "sum", "stale-state"],
)
def test_a_script_that_cannot_continue_is_not_started_again(workspace, loop, mode, reason):
    errors = start(workspace, killing_itself(loop), mode).finish(5).stderr
    assert "would change the result, because the script" in errors and reason in errors
    assert errors.index("start over with: windlass") < errors.index("best model; resume with: windlass")
    assert len(set(pids(workspace, 1))) == 1


PROGRESS = """
def progress(batches):
    yield from batches
for epoch in windlass.epochs(5):
    for _ in BATCHES:
        optimizer.zero_grad()
        (-model(data).mean()).backward()
        optimizer.step()
        after_step()
"""


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("batches", "code"), [("enumerate(progress(loader))", 5), ("progress(enumerate(loader))", 0)]
)
def test_a_count_of_batches_that_cannot_be_continued_stops_the_run(workspace, batches, code):
    source = killing_itself(PROGRESS.replace("BATCHES", batches))
    errors = start(workspace, source, "async").finish(code).stderr
    assert ("the count starts at 0" in errors) == bool(code)


def test_an_explicit_number_of_restarts_continues_anyway(workspace):
    start(workspace, killing_itself("for epoch in range(5): train(epoch)"), "async", "--restarts 1").finish()
    assert len(set(pids(workspace, 1))) == 2


def test_in_async_a_lost_server_stops_the_run(workspace):
    waits = "for epoch in windlass.epochs(5, state=[record]):\n    train(epoch)\n    "
    waits += "while epoch == 2 and not os.path.exists('go'): time.sleep(0.02)"
    launcher = start(workspace, JOINED.replace("LOOP", waits), "async")
    kill(workspace, launcher, "server", step=12)
    errors = launcher.finish(5).stderr
    assert "would not repeat their steps since the last checkpoint" in errors
    (workspace.path / "go").touch()
    assert_stopped_with_commands(workspace, errors, "async")


def test_a_script_that_would_continue_from_its_own_checkpoint_stops(workspace):
    source = killing_itself(f"{LISTED}; torch.save(model.state_dict(), f'own-{{rank}}.pt')")
    loads = "if os.path.exists(file := f'own-{rank}.pt'): model.load_state_dict(torch.load(file))\n"
    source = source.replace("loader = windlass", loads + "loader = windlass")
    assert "continues from its own checkpoint" in start(workspace, source, "sync").finish(5).stderr


@pytest.mark.parametrize(
    ("initial", "edit", "is_noticed"),
    [
        ("torch.tensor(1.0)", "value = value + 0", True),
        ("{'w': torch.ones(99)}", "value['w'].mul_(0.9)", True),
        ("np.zeros(10_000)", "value[0] = 1", True),
        ("torch.inference_mode()(torch.ones)(2)", "value.sum()", False),
        ("torch.nn.Parameter(torch.ones(2))", "torch.nn.init.zeros_(value)", False),
        ("np.zeros((300, 4))[:, ::2]", "value.sum()", False),
        ("np.random.default_rng(0)", "value.random()", True),
        ("torch.Generator().manual_seed(0)", "torch.rand(1, generator=value)", True),
        ("np.random.default_rng()", "value.random()", False),
    ],
)
def test_changes_to_tensors_arrays_and_seeded_generators_are_noticed(initial, edit, is_noticed):
    source = f"""
import numpy as np, torch
from windlass._runtime._unrestored import LoopVariables
value = {initial}
variables = LoopVariables("training", [], holds_parameters=False)
{edit}
changed = variables.changed(0)
"""
    exec(source, names := {})
    assert (names["changed"] == "value") == is_noticed
