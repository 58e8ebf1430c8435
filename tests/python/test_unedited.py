"""A PyTorch script that was written for one process behaves like one under `python -m windlass`."""

import json
import re
import textwrap

import numpy as np
import pytest
from test_last_step import COMMON, LIGHTNING, TRANSFORMERS, slow
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]

PRELUDE = """
import json, os, queue, sys, threading, torch
from torch.utils.data import *
torch.manual_seed(0)
x = torch.randn(100, 4)
y = x @ torch.randn(4, 1) + torch.randn(100, 1)
data, size = TensorDataset(x, y), int(os.environ.get("BATCH", 8))
loader = DataLoader(data, size)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)

def step(inputs, targets):
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(inputs), targets).backward()
    optimizer.step()

def result(value):
    print("RESULT", json.dumps(value))
"""


def results(text):
    return [json.loads(line) for line in re.findall(r"^RESULT (.*)", text, re.MULTILINE)]


def write(workspace, source):
    return workspace.write(PRELUDE + textwrap.dedent(source))


def launch(workspace, source, flags="--workers 2", *arguments, run="run", code=0):
    python, script = write(workspace, source)
    command = ["windlass", "train", "--run-dir", run, *flags.split(), "--", python, "-m", "windlass", script]
    return workspace.run(*command, *arguments, code=code)


PREFETCHERS = """
def ahead(loader, depth):
    held = []
    for batch in loader:
        held.append(batch)
        if len(held) > depth:
            yield held.pop(0)
    yield from held

class Preloader:
    def __init__(self, loader):
        self.batches = iter(loader)
        self.preload()
    def preload(this):
        this.batch = next(this.batches, None)
    def next(self):
        batch = self.batch
        self.preload()
        return batch

def threaded(loader):
    batches = queue.Queue(20)
    def fill():
        for batch in loader:
            batches.put(batch)
        batches.put(None)
    threading.Thread(target=fill).start()
    return iter(batches.get, None)

kinds = {"plain": iter, "one": lambda l: ahead(l, 1), "three": lambda l: ahead(l, 3), "thread": threaded,
         "object": lambda l: iter(Preloader(l).next, None)}
"""
# The workers' last batches differ in size.
EPOCHS = """
for kind in sys.argv[1:]:
    for batch in kinds[kind](loader):
        step(*batch)
    result(model.weight.tolist())
"""
KINDS = ["one", "three", "object", "thread", "one"]


def test_prefetching_in_sync_matches_one_process_with_the_joined_batches(workspace):
    done = launch(workspace, PREFETCHERS + EPOCHS, "--workers 2", *KINDS)
    plain = workspace.run(*write(workspace, PREFETCHERS + EPOCHS), *KINDS, env={"BATCH": "16"})
    np.testing.assert_allclose(results(done.stdout), results(plain.stdout), atol=1e-6)
    assert "warning" not in done.stderr and workspace.summary()["examples"] == 500


def test_prefetching_changes_no_round(workspace):
    flags = "--workers 2 --mode fedavg"
    done = launch(workspace, PREFETCHERS + EPOCHS, flags, *KINDS)
    plain = launch(workspace, PREFETCHERS + EPOCHS, flags, *["plain"] * 5, run="plain")
    assert results(done.stdout) == results(plain.stdout) and "warning" not in done.stderr


def test_prefetching_workers_end_each_async_epoch_with_the_same_model(workspace):
    launch(workspace, PREFETCHERS + EPOCHS, "--workers 2 --mode async", *KINDS)
    assert results(workspace.log(0)) == results(workspace.log(1)) and len(results(workspace.log(0))) == 5
    assert workspace.summary()["examples"] == 500


@pytest.mark.parametrize("mode", ["async", "ssp"])
def test_the_last_worker_to_end_an_epoch_does_not_change_the_model_that_the_others_pull(workspace, mode):
    source = """
    import time
    for epoch in range(10):
        for batch in loader:
            time.sleep(0.01 if epoch % 2 and os.environ["RANK"] == "0" else 0)
            step(*batch)
        result(model.weight.tolist())
    """
    launch(workspace, source, f"--workers 2 --mode {mode}")
    assert results(workspace.log(0)) == results(workspace.log(1)) and len(results(workspace.log(0))) == 10


def test_a_prefetcher_that_does_not_train_gets_every_example_once(workspace):
    source = PREFETCHERS + "result(sorted(v for _, t in ahead(loader, 1) for v in t[:, 0].tolist()))\n"
    launch(workspace, source + "result(sorted(y[:, 0].tolist()))\n" + EPOCHS, "--workers 2", "one")
    for worker in 0, 1:
        seen, expected, _ = results(workspace.log(worker))
        assert seen == expected


def test_no_hook_slows_the_calls_of_modules_once_the_model_trains(workspace):
    source = """
    def is_hooked():
        is_patched = torch.nn.Module.__call__ is not torch.nn.Module._wrapped_call_impl
        return is_patched or bool(torch.nn.modules.module._global_forward_pre_hooks)
    for epoch in range(3):
        for index, batch in enumerate(loader):
            assert not (is_hooked() and epoch + index > 1 and index)
            step(*batch)
        assert not is_hooked()
    """
    launch(workspace, source)


def test_one_worker_runs_a_loop_that_only_it_can(workspace):
    source = "for batch in list(loader):\n    step(*batch)\nresult(model.weight.tolist())"
    done = launch(workspace, source, "--workers 1")
    assert results(done.stdout) == results(workspace.run(*write(workspace, source)).stdout)


AUGMENTED = """
import random, numpy as np
def augment(rows):
    inputs, targets = default_collate(rows)
    return inputs + torch.rand(4) + random.random() + np.random.rand(), targets
for generator in None, torch.Generator().manual_seed(1):
    loader = DataLoader(data, 25, True, num_workers=1, collate_fn=augment, generator=generator)
    for epoch in range(2):
        for batch in loader:
            step(*batch)
    result(model.weight.tolist())
"""


def test_one_worker_augments_in_the_processes_of_its_loader_like_plain_python(workspace):
    done = launch(workspace, AUGMENTED, "--workers 1")
    assert results(done.stdout) == results(workspace.run(*write(workspace, AUGMENTED)).stdout)


SCHEDULE = """
loader = DataLoader(data, 4, {order})
total = 3 * len(loader)
scheduler = torch.optim.lr_scheduler.{scheduler}
{loop}
    for batch in loader:
        step(*batch)
        scheduler.step()
    result(optimizer.param_groups[0]["lr"])
"""
LINEAR = "LambdaLR(optimizer, lambda step: 1 - step / total)"
EPOCH_LOOP = "for epoch in range(3):"


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("order", "mode"),
    [
        ("sampler=WeightedRandomSampler(torch.rand(100) ** 4, 100)", "sync"),
        ("sampler=WeightedRandomSampler(torch.rand(100) ** 4, 100)", "fedavg"),
        ("sampler=SubsetRandomSampler(range(70))", "fedavg"),
    ],
)
def test_a_schedule_over_a_sampler_ends_at_zero(workspace, order, mode):
    source = SCHEDULE.format(order=order, scheduler=LINEAR, loop=EPOCH_LOOP)
    assert "warning" not in launch(workspace, source, f"--workers 2 --mode {mode}").stderr
    assert [results(workspace.log(worker))[-1] for worker in (0, 1)] == [0, 0]


@pytest.mark.parametrize(
    ("scheduler", "loop", "epochs"),
    [
        (LINEAR, "import windlass\nfor epoch in windlass.epochs(3):", 0),
        ("OneCycleLR(optimizer, 0.1, total)", EPOCH_LOOP, 3),
    ],
)
def test_a_schedule_that_is_too_long_and_cannot_be_corrected_stops_the_run(
    workspace, scheduler, loop, epochs
):
    # After this, the script could have computed its schedule from either length.
    source = SCHEDULE.format(order="shuffle=True", scheduler=scheduler, loop=loop)
    done = launch(workspace, source.replace("3 * len(loader)", "len(loader) and 3 * len(data) // 4"), code=5)
    assert "ends after 75 steps" in done.stderr and "WORLD_SIZE" in done.stderr
    assert len(results(done.stdout)) == epochs


def test_the_remedy_for_that_schedule_works(workspace):
    source = SCHEDULE.format(order="", scheduler=LINEAR, loop=EPOCH_LOOP)
    source = source.replace("len(loader)", '-(-len(loader) // int(os.environ.get("WORLD_SIZE", 1)))')
    assert results(launch(workspace, source).stdout)[-1] == 0


FILES = """
import glob, logging, pathlib, shutil, numpy as np, safetensors.torch
os.mkdir("out")
logging.basicConfig(filename="out/train.log", level=logging.INFO, format="%(message)s")
logging.info("start")
table = open("out/table.csv", "w")
table.write("epoch\\n")
for epoch in range(3):
    for batch in loader:
        step(*batch)
    own = batch[1].sum()
    logging.info(epoch)
    print(epoch, file=table, flush=True)
    with open("out/own.txt", "a") as file:
        print(float(own), file=file)
    torch.save(own, "out/partial")
    os.replace("out/partial", f"out/epoch-{epoch}.pt")
    for old in sorted(glob.glob("out/epoch-*.pt"))[:epoch and 1]:
        os.remove(old)
    assert torch.load(f"out/epoch-{epoch}.pt") == own and not os.path.exists("out/partial")
    np.save("out/own", own.numpy())
    safetensors.torch.save_file({"own": own}, "out/own.safetensors")
    shutil.copy("out/own.npy", "out/best.npy")
    assert np.load("out/best.npy") == own == safetensors.torch.load_file("out/own.safetensors")["own"]
table.close()
assert len(pathlib.Path("out/own.txt").read_text().split()) == 3
result(float(own))
"""


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_every_worker_reads_back_its_files_and_those_of_rank_0_remain(workspace, mode):
    launch(workspace, FILES, f"--workers 3 --mode {mode}")
    out, own = workspace.path / "out", [results(workspace.log(worker))[0] for worker in range(3)]
    assert (out / "train.log").read_text().split() == ["start", "0", "1", "2"]
    assert (out / "table.csv").read_text().split() == ["epoch", "0", "1", "2"]
    assert (out / "own.txt").read_text().split()[2:] == [str(own[0])] and len(set(own)) > 1
    assert np.load(out / "best.npy") == own[0]
    assert [file.name for file in out.glob("*.pt")] == ["epoch-2.pt"]


@requires("tensorboard")
def test_tensorboard_gets_the_events_of_one_process(workspace):
    source = """
    from torch.utils.tensorboard import SummaryWriter
    with SummaryWriter("board") as writer:
        for number, batch in enumerate(loader):
            step(*batch)
            writer.add_scalar("steps", number, number)
    """
    launch(workspace, source)
    (events,) = (workspace.path / "board").iterdir()
    assert events.read_bytes().count(b"steps") == 7


def test_a_script_that_reads_its_rank_writes_on_every_worker(workspace):
    launch(workspace, "for batch in loader: step(*batch)\nopen('rank-' + os.environ['RANK'], 'w').close()")
    assert len(list(workspace.path.glob("rank-*"))) == 2


def compare(workspace, source, flags, code=0):
    python, script = write(workspace, source)
    flags = f"--workers 2 --out out --metric loss {flags}".split()
    pattern = ["--metric-pattern", r"val loss (\S+)"]
    return workspace.run(
        "windlass", "compare", *flags, *pattern, "--", python, "-m", "windlass", script, code=code
    )


GROUPS = """
scale = float(os.environ.get("SCALE", 1))
groups = [{"params": [model.weight], "lr": 0.02 * scale}, {"params": [model.bias], "lr": 0.002 * scale}]
optimizer = torch.optim.AdamW(groups, weight_decay=0.1)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 2, eta_min=0.001 * scale)
for epoch in range(2):
    for batch in loader:
        step(*batch)
    scheduler.step()
    print("val loss", torch.nn.functional.mse_loss(model(x), y).item())
"""


def test_a_factor_equals_scaling_every_learning_rate_in_the_script(workspace):
    done = compare(workspace, GROUPS, "--modes sync --no-baselines --lr auto")
    (row,) = workspace.json("out/report.json")["modes"]
    factor, trials = row["rate_factor"], dict(row["tuning"]["trials"])
    assert factor > 1 and row["rate"] == pytest.approx(0.02 * factor)
    assert f"tuned: factor {factor:g}" in done.stdout
    for scale in 1, factor:
        plain = workspace.run(*write(workspace, GROUPS), env={"SCALE": str(scale), "BATCH": "16"})
        assert trials[scale] == pytest.approx(float(plain.stdout.split()[-1]), rel=1e-4)


@slow
@pytest.mark.parametrize(
    "source",
    [
        pytest.param(TRANSFORMERS, marks=requires("transformers"), id="transformers"),
        pytest.param(LIGHTNING, marks=requires("lightning"), id="lightning"),
    ],
)
def test_a_factor_scales_the_steps_of_a_trainer(workspace, source):
    # Without a factor, every weight ends at 1.
    save = "def save(weights):\n    print('val loss', 1 + (weights.mean().item() - 3) ** 2)\n"
    compare(workspace, COMMON + save + source, "--modes sync --no-baselines --lr auto")
    (row,) = workspace.json("out/report.json")["modes"]
    trials = dict(row["tuning"]["trials"])
    assert row["rate"] == row["rate_factor"] > 1 and 1 in trials
    assert trials == pytest.approx({factor: 1 + (factor - 3) ** 2 for factor in trials}, rel=1e-4)


@pytest.mark.first(1)
@pytest.mark.parametrize("steps", [0, 3])
def test_an_error_of_the_script_stops_a_comparison_and_is_shown_once(workspace, steps):
    source = f"for _, batch in zip(range({steps}), loader): step(*batch)\n" if steps else ""
    done = compare(workspace, source + "open('missing.csv')", "--modes sync,async,fedavg --lr auto", code=5)
    assert done.stderr.count("Traceback") == 1 and "missing.csv" in done.stderr
    assert not re.search("^run ", done.stderr, re.MULTILINE)


def test_a_script_that_never_joins_learns_what_was_looked_for(workspace):
    done = compare(workspace, "", "--modes sync,async", code=5)
    assert "looked for a step of a PyTorch optimizer" in done.stderr and "run 1" not in done.stderr
