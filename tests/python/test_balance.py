"""With `--balance`, fast workers take more of each epoch."""

import math

import pytest
from faults import Trial
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]
slow = pytest.mark.slow

# Each example has its own weight, which counts how often it was trained on. A second group has the schedule.
SCRIPT = """
import math, sys, time, faults, torch, windlass
from torch.utils.data import DataLoader
processes, accumulated = map(int, sys.argv[1:])
model = torch.nn.Linear(72, 1)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD([{"params": model.weight}, {"params": model.bias}], lr=1)
loader = DataLoader(torch.eye(72), batch_size=2, shuffle=True, num_workers=processes)
total = 3 * math.ceil(len(loader) / accumulated)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda _: 1, lambda step: 1 - step / total])
for epoch in windlass.epochs(3):
    for batch, inputs in enumerate(loader):
        time.sleep(0.15 if windlass.rank() else 0.01)
        (-model(inputs).sum()).backward()
        if (batch + 1) % accumulated == 0 or batch + 1 == len(loader):
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        faults.after_step(100 * epoch + batch, lr=scheduler.get_last_lr()[1])
faults.save({"lr": scheduler.get_last_lr()[1], "weight": model.weight.detach()})
"""
DDP = (
    SCRIPT.replace("model =", "torch.distributed.init_process_group()\nmodel =")
    .replace("shuffle=True", "sampler=torch.utils.data.DistributedSampler(range(72))")
    .replace("total =", "wrapper = torch.nn.parallel.DistributedDataParallel(model)\ntotal =")
    .replace("windlass.epochs(3):", "range(3):\n    loader.sampler.set_epoch(epoch)")
    .replace("-model(", "-wrapper(")
)
LOOP = "for batch, inputs in enumerate(loader):"
COUNTING_LOOP = "batches = iter(loader)\n    for batch in range(9):\n        inputs = next(batches)"
PREFETCHER = """
class Prefetcher:
    def __init__(self, loader):
        self.batches = iter(loader)
        self.ahead = [next(self.batches), next(self.batches)]
    def __iter__(self):
        for batch in self.batches:
            self.ahead.append(batch)
            yield self.ahead.pop(0)
        yield from self.ahead
"""
FLAGS = "--workers 2 --mode async --balance"


def trial_of(workspace, source=SCRIPT, processes=0, accumulated=1):
    python, script = workspace.write(source)
    return Trial(workspace, [python, "-m", "windlass", script, str(processes), str(accumulated)])


def failure_of(workspace, flags, source, accumulated=1):
    trial = trial_of(workspace, source, accumulated=accumulated)
    command = f"windlass train --workers 2 --balance {flags} --".split()
    result = workspace.run(*command, *trial.command, env=trial.env, code=None)
    assert result.returncode
    return " ".join(result.stderr.split())


def assert_complete(trial):
    """Every example was trained on once per epoch, and the schedules have reached their ends."""
    for rank in range(2):
        assert trial.result(rank)["weight"].tolist() == [[3] * 72]
        assert trial.result(rank)["lr"] == 0


@pytest.mark.parametrize(
    ("source", "processes", "accumulated"),
    [
        (SCRIPT, 0, 1),
        pytest.param(DDP, 1, 1, marks=slow),
        (SCRIPT, 0, 5),
        pytest.param(DDP, 0, 5, marks=slow),
    ],
    ids=["plain", "ddp", "accumulated", "accumulated-ddp"],
)
def test_the_fast_worker_takes_more_batches_and_the_schedule_follows_the_epoch(
    workspace, source, processes, accumulated
):
    trial = trial_of(workspace, source, processes, accumulated)
    done = trial.run(FLAGS)
    assert "--balance" not in done.stdout + done.stderr
    assert_complete(trial)
    fast, straggler = (trial.starts(rank)[0] for rank in range(2))
    assert len(fast) > 2 * len(straggler)
    assert workspace.summary()["pushes"] == 3 * math.ceil(36 / accumulated)
    for step in fast + straggler:
        assert 0 <= 3 * (1 - step["lr"]) - step["step"] // 100 + 1e-9 <= 1 + 2e-9


@pytest.mark.parametrize("processes", [0, pytest.param(1, marks=slow)])
def test_a_restarted_worker_keeps_its_batches(workspace, processes):
    trial = trial_of(workspace, processes=processes)
    trial.kill_worker(FLAGS, step=100, checkpoints=0)
    assert len(trial.starts(1)) == 2
    assert_complete(trial)


@slow
def test_a_resumed_run_neither_repeats_nor_skips_a_batch(workspace):
    trial = trial_of(workspace, processes=1)
    trial.terminate(FLAGS, step=105, rank=0)
    trial.resume()
    assert len(trial.starts(0)) == 2
    assert_complete(trial)


@pytest.mark.parametrize("source", [SCRIPT, pytest.param(DDP, marks=slow)], ids=["plain", "ddp"])
def test_the_summary_names_the_flag_after_a_straggler(workspace, source):
    trial = trial_of(workspace, source.replace("(3):", "(1):"))
    assert "`--balance` lets fast workers take more" in trial.run("--workers 2 --mode async").stdout


@slow
def test_a_prefetcher_may_load_batches_before_the_loop(workspace):
    trial = trial_of(
        workspace, PREFETCHER + DDP.replace("enumerate(loader)", "enumerate(Prefetcher(loader))")
    )
    trial.run(FLAGS)
    assert_complete(trial)


def test_a_stored_length_is_rejected_if_it_would_lose_a_step(workspace):
    source = SCRIPT.replace("== len(loader)", "== length").replace("total =", "length = len(loader)\ntotal =")
    assert "a length that it has stored" in failure_of(workspace, "--mode async", source, accumulated=5)


@pytest.mark.first(2)
@pytest.mark.parametrize(
    ("flags", "source", "message"),
    [
        ("--mode ssp", SCRIPT, "`--balance` requires `--mode async`"),
        ("--mode async --partition shards:2", SCRIPT, "cannot be used with `--partition shards:2`"),
        ("--mode async --in-flight 2", SCRIPT, "cannot be used with `--in-flight 2`"),
        ("--mode async", SCRIPT.replace("torch.eye(72)", "windlass.shard(torch.eye(72))"), "cannot move"),
        (
            "--mode async",
            SCRIPT.replace("scheduler.step()", "optimizer.param_groups[1]['lr'] /= 2"),
            "counting",
        ),
        ("--mode async", SCRIPT.replace(LOOP, COUNTING_LOOP), "cannot move"),
        pytest.param("--mode async", DDP.replace(LOOP, COUNTING_LOOP), "cannot move", marks=slow),
        pytest.param(
            "--mode async",
            SCRIPT.replace(LOOP, f"{LOOP}\n        if batch == 8: break"),
            "within an epoch",
            marks=slow,
        ),
        ("--mode async", DDP.replace("scheduler.step()", "torch.distributed.barrier()"), "between its steps"),
    ],
    ids=[
        "ssp",
        "partition",
        "in-flight",
        "shard",
        "own-schedule",
        "counted",
        "counted-ddp",
        "break",
        "collective",
    ],
)
def test_the_flag_is_rejected_where_it_cannot_work(workspace, flags, source, message):
    assert message in failure_of(workspace, flags, source)
