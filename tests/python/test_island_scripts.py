"""Workers with several processes handle the loaders, loops and mistakes of ordinary scripts."""

import json

import pytest
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]

# Each example has a weight of its own, so the final weights show how much every example has counted.
PRELUDE = """
import contextlib, json, os, torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
process, data = int(os.environ["RANK"]), torch.eye(21)

def build():
    model = torch.nn.Linear(21, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=1)
"""
LOADERS = """
import windlass.torch
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
rank, results = 2 * windlass.rank() + process, {}

class Stream(IterableDataset):
    def __iter__(self):
        return iter(data[process::2])

def train(name, loader, passes=1, is_sharded=False, **options):
    plain, _ = build()
    model = fully_shard(plain) if is_sharded else DDP(plain)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    for number, x in enumerate(windlass.torch.join(model, optimizer, loader, **options), 1):
        with model.no_sync() if number % passes and not is_sharded else contextlib.nullcontext():
            model(-x).mean().backward()
        if number % passes == 0:
            optimizer.step()
            optimizer.zero_grad()
    windlass.torch.finish(model)
    weight = plain.weight.full_tensor() if is_sharded else plain.weight
    results[name] = sorted((1 / weight[0]).tolist())

train("plain", DataLoader(data, 4, shuffle=True))
train("accumulating", DataLoader(data, 4, sampler=DistributedSampler(data)), passes=2)
train("accumulating shards", DataLoader(data, 4), passes=2, is_sharded=True)
train("split by process", DataLoader(data[process::2], 4, shuffle=True))
train("split by the script", DataLoader(data[rank::4], 4), partition=False)
train("stream", DataLoader(Stream(), 4))
train("subset", DataLoader(data, 4, sampler=torch.utils.data.SubsetRandomSampler(range(21))))
windlass.shard(data)
train("as long as a shard in one process", DataLoader(data[process::2], 4))
json.dump(results, open(f"result-{rank}.json", "w"))
"""
SHUFFLING = """
import random, windlass.torch
dist.init_process_group("gloo")
rank, results = 2 * windlass.rank() + process, {}

class Sampler:
    def __len__(self): return 20
    def __iter__(self): return iter(torch.randperm(40)[process::2].tolist())

class Stream(IterableDataset):
    def __init__(self, part): self.part = part
    def __iter__(self): return iter(random.sample(range(40), 40)[self.part])

forgotten = iter(DataLoader(torch.utils.data.TensorDataset(data), sampler=DistributedSampler(data)))
for name, loader, partition in [
    ("sampler", DataLoader(range(40), 5, sampler=Sampler()), True),
    ("overlapping", DataLoader(range(40), 5, sampler=range(5 * process, 5 * process + 10)), False),
    ("stream", DataLoader(Stream(slice(rank, None, 4)), 5), False),
    ("sampled by worker", DataLoader(Stream(slice(process, 20, 2)), 5), False),
    ("sampled by process", DataLoader(Stream(slice(10)), 5), False),
]:
    plain, optimizer = build()
    model, results[name] = DDP(plain), []
    loader = windlass.torch.join(model, optimizer, loader, partition=partition)
    assert name != "sampler" or len(loader) == 2
    for ids in loader:
        model(data).mean().backward()
        optimizer.step()
        results[name] += ids.tolist()
    windlass.torch.finish(model)
json.dump(results, open(f"result-{rank}.json", "w"))
"""
UNCHANGED = {
    "ddp": """
dist.init_process_group("gloo")
plain, optimizer = build()
model, loader = DDP(plain), DataLoader(data[:16], 2, sampler=DistributedSampler(data[:16]))
assert len(loader) == 2
for x in (x for epoch in range(2) for x in loader):
    optimizer.zero_grad()
    model(-x).mean().backward()
    optimizer.step()
dist.destroy_process_group()
""",
    "transformers": """
from transformers import Trainer, TrainingArguments
plain, optimizer = build()

class Model(torch.nn.Sequential):
    def forward(self, x):
        return {"loss": plain(-x).mean()}

arguments = TrainingArguments(
    "out", use_cpu=True, per_device_train_batch_size=2, num_train_epochs=2, lr_scheduler_type="constant",
    save_strategy="no", report_to=[],
)
rows = [{"x": x} for x in data[:16]]
trainer = Trainer(Model(plain), arguments, train_dataset=rows, optimizers=(optimizer, None))
assert trainer.train().global_step == trainer.state.max_steps == 4
""",
    "lightning": """
import lightning
plain, optimizer = build()

class Model(lightning.LightningModule):
    def training_step(self, x):
        return self.plain(-x).mean()
    def configure_optimizers(self):
        assert self.trainer.estimated_stepping_batches == 4
        return optimizer

model = Model()
model.plain = plain
trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, barebones=True)
trainer.fit(model, DataLoader(data[:16], 2, shuffle=True))
""",
}
MISTAKES = """
import windlass.torch
if "no group" != MISTAKE:
    dist.init_process_group("gloo")
model, optimizer = build()
windlass.torch.join(model, optimizer)
for step in range(2 + process if MISTAKE == "more steps" else 2):
    model(data[process]).mean().backward()
    assert (MISTAKE, process) != ("exception", 1), "out of luck"
    optimizer.step()
"""


def test_every_kind_of_loader_gives_the_gradient_of_the_joined_batch(workspace):
    done = workspace.train(PRELUDE + LOADERS, "--workers 2 --nproc-per-worker 2")
    assert "warning" not in done.stderr
    for rank in range(4):
        results = json.loads((workspace.path / f"result-{rank}.json").read_text())
        assert len(results) == 8
        for name, joined_sizes in results.items():
            assert joined_sizes == pytest.approx([5] * 5 + [16] * 16), name


@pytest.mark.parametrize("mode", ["fedavg", pytest.param("sync", marks=pytest.mark.slow)])
def test_processes_shuffle_alike_before_a_split_and_otherwise_sample_independently(workspace, mode):
    done = workspace.train(PRELUDE + SHUFFLING, f"--workers 2 --nproc-per-worker 2 --mode {mode}")
    assert "the samplers of a worker's processes overlap" in done.stderr
    assert "a loader gives worker 1 the same batches as worker 0" in done.stderr
    assert ("len(loader) is only an estimate" in done.stderr) == (mode == "fedavg")
    results = [workspace.json(f"result-{rank}.json") for rank in range(4)]
    for name in "sampler", "stream":
        assert sorted(id for result in results for id in set(result[name])) == list(range(40)), name
    for name in "sampled by worker", "sampled by process":
        assert len({tuple(result[name]) for result in results}) == 4, name
    assert set(results[0]["sampled by worker"]).isdisjoint(results[1]["sampled by worker"])


@pytest.mark.parametrize("mode", ["fedavg", pytest.param("sync", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "library",
    [
        "ddp",
        pytest.param("lightning", marks=requires("lightning")),
        pytest.param("transformers", marks=[requires("transformers"), pytest.mark.slow]),
    ],
)
def test_an_unchanged_script_has_its_data_partitioned_among_the_workers(workspace, library, mode):
    python, name = workspace.write(PRELUDE + UNCHANGED[library])
    command = f"windlass train --run-dir run --workers 2 --nproc-per-worker 2 --mode {mode} --".split()
    done = workspace.run(*command, python, "-m", "windlass", name)
    (weight,) = workspace.model().values()
    assert weight[0].tolist() == pytest.approx([2 / 8] * 16 + [0] * 5)
    summary = workspace.summary()
    assert (summary["examples"], summary["steps"]) == (32, 2 if mode == "fedavg" else 4)
    assert "warning:" not in done.stderr


@requires("lightning")
def test_lightning_without_a_process_group_ends_with_the_remedy(workspace):
    source = """
    import lightning, torch
    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.weight.sum()
        def configure_optimizers(self):
            self.weight = torch.nn.Parameter(torch.ones(1))
            return torch.optim.SGD(self.parameters(), 0.1)
    lightning.Trainer(max_epochs=1, logger=False).fit(Module(), torch.utils.data.DataLoader(range(4)))
    """
    python, name = workspace.write(source)
    done = workspace.run("windlass", "train", "--workers", 2, "--", python, "-m", "windlass", name, code=None)
    assert done.returncode and 'hint: pass strategy="ddp"' in done.stderr
    assert "During handling" not in done.stderr


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("no group", "requires a PyTorch script that has opened a process group"),
        ("no DDP", "the gradient of weight differs between the processes of a worker"),
        pytest.param(
            "more steps",
            "is finishing its training, but process 1 is calling optimizer.step()",
            marks=pytest.mark.slow,
        ),
        ("exception", "process 1 of the worker failed: AssertionError: out of luck"),
    ],
)
def test_a_mistake_is_named(workspace, mistake, message):
    source = f"MISTAKE = {mistake!r}{PRELUDE}{MISTAKES}"
    done = workspace.train(source, "--workers 1 --nproc-per-worker 2", code=None)
    assert message in done.stderr and (done.returncode == 0) == (mistake == "no DDP")


@pytest.mark.slow
@requires("opacus")
def test_opacus_accounts_for_every_step_and_reports_the_expected_examples_of_all_processes(workspace):
    source = """
import opacus.distributed, windlass.torch
dist.init_process_group("gloo")
plain, optimizer = build()
model, optimizer, loader = opacus.PrivacyEngine().make_private(
    module=opacus.distributed.DifferentiallyPrivateDistributedDataParallel(plain), optimizer=optimizer,
    data_loader=DataLoader(torch.utils.data.TensorDataset(torch.ones(256, 21)), 64),
    noise_multiplier=1, max_grad_norm=1,
)
for (x,) in windlass.torch.join(model, optimizer, loader):
    optimizer.zero_grad()
    model(x).mean().backward()
    optimizer.step()
"""
    workspace.train(PRELUDE + source, "--workers 1 --mode fedavg --nproc-per-worker 2")
    assert workspace.json("run/worker-0.privacy.json")["histories"] == [[[1, 0.25, 4]]]
    assert workspace.summary()["examples"] == 256
