"""What a PyTorch script trains after a worker or a server is killed, or its run is stopped and resumed."""

import re
import shutil

import numpy as np
import pytest
from faults import Trial, assert_identical
from workspace import Workspace, requires, until

pytestmark = [pytest.mark.ci, requires("torch")]

# On two workers, an epoch has 10 steps. The script draws from every global random generator.
SETUP = """
import itertools, os, random, faults, numpy as np, torch, windlass, windlass.torch
from torch import nn
torch.manual_seed(0); np.random.seed(0); random.seed(0)
x = torch.randn(80, 5)
y = x.sum(1, keepdim=True).tanh()
loader = torch.utils.data.DataLoader(range(80), batch_size=4, shuffle=True)
model = nn.Sequential(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)

def train(step, rows):
    lr = optimizer.param_groups[0]["lr"]
    optimizer.zero_grad()
    noise = 0.1 * (np.random.randn() + random.random())
    loss = (model(x[rows] + noise) - y[rows]).square().mean()
    loss.backward()
    optimizer.step()
    scheduler.step()
    faults.after_step(step, rows=rows.tolist(), lr=lr)
    return loss.item()
"""
JOIN = "loader = windlass.torch.join(model, optimizer, loader)"
FINISH = """
windlass.torch.finish(model)
faults.save(model.state_dict())
"""
EPOCHS = f"""{SETUP}{JOIN}
average = torch.optim.swa_utils.AveragedModel(model)
draws, totals, history = np.random.default_rng(windlass.rank()), {{"loss": 0.0}}, []
for epoch in windlass.epochs(5, state=[average, draws, totals, history]):
    for batch, rows in enumerate(loader):
        totals["loss"] += train(10 * epoch + batch, rows) * draws.random()
        average.update_parameters(model)
    history.append(totals["loss"])
windlass.torch.finish(model)
faults.save({{**model.state_dict(), **average.state_dict(prefix="own."), "own.history": history}})
"""
STEPS = f"""{SETUP}{JOIN}
stream = itertools.chain.from_iterable(itertools.repeat(loader))
for step in windlass.steps(50):
    train(step, next(stream))
{FINISH}"""
OWN_CHECKPOINT = f"""{SETUP}
first, file, parts = 0, f"last-{{windlass.rank()}}.pt", [model, optimizer, scheduler]
if os.path.exists(file):
    first, states = torch.load(file)
    for part, state in zip(parts, states):
        part.load_state_dict(state)
{JOIN}
for epoch in range(first, 5):
    torch.manual_seed(epoch); np.random.seed(epoch); random.seed(epoch)
    for batch, rows in enumerate(loader):
        train(10 * epoch + batch, rows)
    torch.save((epoch + 1, [part.state_dict() for part in parts]), file)
{FINISH}"""
# Worker 0 waits in its third epoch until worker 1 has joined again, as if its steps took long.
WITHOUT_ROLLBACK = f"""{SETUP}{JOIN}
import pathlib, time
events = pathlib.Path("run/events.jsonl")
for epoch in windlass.epochs(5):
    for batch, rows in enumerate(loader):
        train(10 * epoch + batch, rows)
        while (epoch, batch) == (2, 5) and events.read_text().count('"worker":1,"what":"joined') < 2:
            time.sleep(0.05)
{FINISH}"""

# The first checkpoint is in the second epoch. The fault follows in the same epoch, before the next one.
FLAGS = "--workers 2 --checkpoint-every 13steps"
RESTARTING = f"{FLAGS} --restarts 1"
FAULT_STEP = 18


def plain_loop(after_epoch="pass"):
    return f"""{SETUP}{JOIN}
for epoch in range(5):
    losses = [train(10 * epoch + batch, rows) for batch, rows in enumerate(loader)]
    {after_epoch}
{FINISH}"""


def trial_of(workspace, source, name="run"):
    return Trial(workspace, workspace.write(source), name)


def undisturbed_run(workspace, source, flags="--workers 2"):
    trial = trial_of(workspace, source, "undisturbed")
    trial.run(flags)
    return trial


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """A run of EPOCHS without faults or checkpoints. STEPS and the plain loops train the same model."""
    with Workspace(tmp_path_factory.mktemp("undisturbed")) as workspace:
        return undisturbed_run(workspace, EPOCHS)


def assert_same_results(trial, undisturbed):
    for rank in range(2):
        assert_identical(trial.result(rank), undisturbed.result(rank))


def assert_same_model(trial, undisturbed):
    model = {name: array for name, array in undisturbed.result().items() if not name.startswith("own.")}
    for rank in range(2):
        assert_identical(trial.result(rank), model)


def assert_same_weights(trial):
    """Compares the workers. Outside sync, each has its own count of the batches that BatchNorm has seen."""
    first, second = ({**trial.result(rank), "1.num_batches_tracked": 0} for rank in range(2))
    assert_identical(second, first)


def assert_continued_in_mid_epoch(trial):
    """Asserts that both workers went back to the checkpoint, and then took each remaining step once."""
    first = trial.restart_step()
    assert 10 < first <= FAULT_STEP
    assert [trial.steps(rank)[-1] for rank in range(2)] == [list(range(first, 50))] * 2


def rows_by_epoch(records):
    epochs = [[] for _ in range(5)]
    for record in records:
        epochs[record["step"] // 10] += record["rows"]
    return [sorted(rows) for rows in epochs]


@pytest.mark.parametrize("rank", [pytest.param(0, marks=pytest.mark.slow), 1])
def test_a_killed_worker_changes_nothing(workspace, undisturbed, rank):
    trial = trial_of(workspace, EPOCHS)
    trial.kill_worker(FLAGS, step=FAULT_STEP, rank=rank)
    assert_continued_in_mid_epoch(trial)
    assert_same_results(trial, undisturbed)
    assert_identical(workspace.model(), undisturbed.workspace.model("undisturbed"))


@pytest.mark.slow
def test_a_killed_server_changes_nothing(workspace, undisturbed):
    trial = trial_of(workspace, EPOCHS)
    trial.kill_server(FLAGS, step=FAULT_STEP)
    assert_continued_in_mid_epoch(trial)
    assert_same_results(trial, undisturbed)


def test_sigterm_and_resume_change_nothing(workspace, undisturbed):
    trial = trial_of(workspace, EPOCHS)
    trial.terminate("--workers 2", step=12)
    trial.resume()
    assert trial.restart_step() > 12
    assert trial.steps()[-1] == list(range(trial.restart_step(), 50))
    assert_same_results(trial, undisturbed)


@pytest.mark.slow
def test_a_worker_killed_under_windlass_join_changes_nothing(workspace, undisturbed):
    trial = trial_of(workspace, EPOCHS)
    trial.kill_joined_worker("--checkpoint-every 13steps", step=FAULT_STEP)
    assert_continued_in_mid_epoch(trial)
    assert_same_results(trial, undisturbed)


@pytest.mark.slow
def test_a_kill_before_the_first_checkpoint_changes_nothing(workspace, undisturbed):
    trial = trial_of(workspace, EPOCHS)
    trial.kill_worker("--workers 2 --checkpoint-every never", step=FAULT_STEP, checkpoints=0)
    assert trial.restart_step() == 0
    assert_same_results(trial, undisturbed)


@pytest.mark.slow
def test_a_killed_worker_changes_nothing_with_compressed_gradients(workspace, undisturbed):
    compressed = undisturbed_run(workspace, EPOCHS, "--workers 2 --push-codec topk:10%")
    assert not np.array_equal(compressed.result()["0.weight"], undisturbed.result()["0.weight"])
    trial = trial_of(workspace, EPOCHS)
    trial.kill_worker(f"{FLAGS} --push-codec topk:10%", step=FAULT_STEP)
    assert_continued_in_mid_epoch(trial)
    assert_same_results(trial, compressed)


# A filler would look like a batch that is trained twice, and these numbers of workers need none.
@pytest.mark.parametrize(("before", "after"), [(2, 1), pytest.param(4, 2, marks=pytest.mark.slow)])
def test_another_number_of_workers_trains_exactly_the_remaining_examples(workspace, before, after):
    source = f"""{SETUP}{JOIN}
for epoch in windlass.epochs(5):
    for batch, rows in enumerate(loader):
        train(100 * epoch + batch, rows)
{FINISH}"""
    trial = trial_of(workspace, source)
    trial.terminate(f"--workers {before}", step=101)
    stopped = [trial.starts(rank)[0] for rank in range(before)]
    stderr = trial.resume(f"--workers {after}").stderr
    # The workers may take further steps while the checkpoint is written. Those do not count.
    saved = int(re.search(r"resuming from checkpoint \d+, after (\d+) steps", stderr)[1])
    assert saved > 20 // before + 1
    starts = [start[:saved] for start in stopped] + [trial.starts(rank)[-1] for rank in range(after)]
    seen = [(record["step"] // 100, row) for start in starts for record in start for row in record["rows"]]
    assert sorted(seen) == [(epoch, row) for epoch in range(5) for row in range(80)]


@pytest.mark.slow
def test_a_loop_over_steps_continues_at_the_checkpoint(workspace, undisturbed):
    trial = trial_of(workspace, STEPS)
    trial.kill_worker(FLAGS, step=FAULT_STEP)
    assert_continued_in_mid_epoch(trial)
    assert_same_model(trial, undisturbed)


@pytest.mark.slow
def test_a_plain_loop_skips_what_is_done(workspace, undisturbed):
    per_epoch = "per_epoch = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=1)"
    trial = trial_of(workspace, plain_loop("per_epoch.step()").replace(JOIN, f"{per_epoch}\n{JOIN}"))
    done = trial.kill_worker(RESTARTING, step=FAULT_STEP)
    assert_continued_in_mid_epoch(trial)
    assert_same_model(trial, undisturbed)
    assert "windlass.epochs" in done.stderr
    assert "lr_scheduler.step()" not in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "after_epoch",
    ["print('mean loss', sum(losses) / len(losses))", "if not losses: break"],
    ids=["raises", "leaves"],
)
def test_a_plain_loop_that_cannot_skip_starts_over(workspace, undisturbed, after_epoch):
    trial = trial_of(workspace, plain_loop(after_epoch))
    trial.kill_worker(RESTARTING, step=FAULT_STEP)
    assert trial.restart_step() == 0
    assert_same_model(trial, undisturbed)


@pytest.mark.slow
def test_a_plain_loop_without_a_loader_starts_over(workspace):
    source = f"""{SETUP}
windlass.torch.join(model, optimizer)
for step in range(50):
    train(step, torch.randint(80, (4,)))
{FINISH}"""
    trial = trial_of(workspace, source)
    trial.kill_worker(RESTARTING, step=FAULT_STEP)
    assert trial.restart_step() == 0
    assert_same_results(trial, undisturbed_run(workspace, source))


@pytest.mark.slow
def test_a_script_with_its_own_checkpoint_skips_nothing(workspace):
    reference = undisturbed_run(workspace, OWN_CHECKPOINT)
    for file in workspace.path.glob("last-*.pt"):
        file.unlink()
    trial = trial_of(workspace, OWN_CHECKPOINT)
    trial.kill_worker(RESTARTING, step=FAULT_STEP)
    assert [trial.steps(rank)[-1] for rank in range(2)] == [list(range(10, 50))] * 2
    assert_same_results(trial, reference)


@pytest.mark.parametrize(
    ("flags", "pushed_steps"),
    [
        pytest.param("--mode async", FAULT_STEP + 1, marks=pytest.mark.slow),
        ("--mode fedavg", 10),
        pytest.param("--mode diloco --sync-every 4 --membership fixed", 16, marks=pytest.mark.slow),
    ],
    ids=["async", "fedavg", "diloco-fixed"],
)
def test_outside_sync_only_the_killed_worker_restarts_after_its_last_push(workspace, flags, pushed_steps):
    trial = trial_of(workspace, WITHOUT_ROLLBACK)
    trial.kill_worker(f"--workers 2 --restarts 1 {flags}", step=FAULT_STEP, checkpoints=0)
    assert trial.steps(0) == [list(range(50))]
    assert trial.steps(1) == [list(range(FAULT_STEP + 1)), list(range(pushed_steps, 50))]
    (survivor,), (killed, restarted) = trial.starts(0), trial.starts(1)
    assert rows_by_epoch(survivor + killed[:pushed_steps] + restarted) == [list(range(80))] * 5
    assert [record["lr"] for record in restarted] == [record["lr"] for record in survivor[pushed_steps:]]
    assert_same_weights(trial)


@pytest.mark.slow
def test_in_diloco_the_killed_worker_rejoins_at_the_round_that_the_others_have_reached(workspace):
    trial = trial_of(workspace, WITHOUT_ROLLBACK)
    trial.kill_worker("--workers 2 --mode diloco --sync-every 4", step=FAULT_STEP, checkpoints=0)
    first = trial.restart_step(rank=1)
    assert first in range(16, 33, 4)
    assert (trial.steps(0), trial.steps(1)[-1]) == ([list(range(50))], list(range(first, 50)))
    (survivor,), (_, restarted) = trial.starts(0), trial.starts(1)
    assert rows_by_epoch(survivor + restarted)[-1] == list(range(80))
    assert [record["lr"] for record in restarted] == [record["lr"] for record in survivor[first:]]
    assert_same_weights(trial)


@pytest.mark.slow
def test_a_run_resumed_from_an_older_checkpoint_repeats_the_steps_with_their_learning_rates(workspace):
    source = f"""{SETUP}
import time
loader = windlass.torch.join(model, optimizer, loader, share="gradients")
for epoch in windlass.epochs(5):
    for batch, rows in enumerate(loader):
        if epoch == 3 and not os.path.exists("resumed"):
            open("crashed", "w")
            while True: time.sleep(1)
        train(20 * epoch + batch, rows)
        if (epoch, batch) == (0, 5) and not os.path.exists("resumed"):
            os.system("windlass checkpoint now run")
print("last epoch", scheduler.last_epoch)
"""
    script = workspace.write(source)
    env = Trial(workspace, script, "run").env
    launcher = workspace.start(
        *"windlass train --run-dir run --workers 1 --keep 9 --".split(), *script, env=env
    )
    launcher.until((workspace.path / "crashed").exists)
    launcher.kill()
    launcher.wait()
    until(lambda: workspace.run(*"windlass checkpoint now run".split(), code=None).returncode)
    # Server 0 may have saved a last checkpoint when it lost its launcher.
    for newer in sorted(workspace.path.glob("run/checkpoints/checkpoint-*"))[2:]:
        shutil.rmtree(newer)
    (workspace.path / "resumed").touch()
    done = workspace.run(*"windlass train --resume run --".split(), *script, env=env)
    assert "last epoch 100" in done.stdout
    assert workspace.summary()["steps"] == 100
