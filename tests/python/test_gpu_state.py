"""Saved state, random numbers, labels and embedding tables work on any device."""

import gpus
import numpy as np
import pytest
from faults import Trial, assert_identical

pytestmark = gpus.marks

slow = pytest.mark.slow

PRELUDE = """
import copy, os, sys
import faults, torch, windlass.torch
from torch import nn
from torch.utils import data

def fit(model, loader, **options):
    optimizer, seen = torch.optim.SGD(model.parameters(), 0.1), []
    for x, *_ in windlass.torch.join(model, optimizer, loader, **options):
        optimizer.zero_grad()
        model(x.to(next(model.parameters()).device)).tanh().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        seen += x.flatten().tolist()
    windlass.torch.finish(model)
    return seen
"""

RESUMING = """
device = torch.device(os.environ["DEVICE"])
is_cuda = device.type == "cuda"

class Shadow:
    def __init__(self): self.weights = [model[0].weight.detach().clone()]
    def state_dict(self): return {"weights": self.weights}
    def load_state_dict(self, state): self.weights = state["weights"]

torch.manual_seed(0)
x, noise = torch.randn(12, 8, 4), float("noisy" in sys.argv)
model = nn.Sequential(nn.Linear(4, 6), nn.Dropout(noise / 2), nn.Linear(6, 1)).to(device)
# These weights depend on the device.
model[2].reset_parameters()
optimizer = torch.optim.Adam(model.parameters(), torch.tensor(0.01, device=device), capturable=is_cuda)
scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 10], 0.5)
scaler, shadow = torch.amp.GradScaler("cuda", 4.0, growth_interval=5, enabled=is_cuda), Shadow()
generator = torch.Generator(device).manual_seed(1)
kept = {"losses": torch.empty(0, device=device), "on_host": torch.empty(0), "device": device}
windlass.torch.join(model, optimizer)
for step in windlass.epochs(12, state=[kept, shadow, generator, scaler]):
    batch = x[step].to(kept["device"]) + noise * torch.rand(4, generator=generator, device=device)
    if noise:
        batch += torch.rand(4, device=device.type).to(device)
    optimizer.zero_grad()
    scaler.scale(loss := model(batch).square().mean()).backward()
    scaler.step(optimizer), scaler.update(), scheduler.step()
    shadow.weights[0] += model[0].weight.detach()
    kept["losses"] = torch.cat([kept["losses"], loss.detach()[None]])
    kept["on_host"] = torch.cat([kept["on_host"], loss.detach().cpu()[None]])
    if step == 0 and device.type != "cpu":
        kept["first"] = batch
    assert kept.get("first", batch).device == optimizer.param_groups[0]["lr"].device == device
    faults.after_step(step, loss=loss.item())
windlass.torch.finish(model)
results = model.state_dict() | {"shadow": shadow.weights[0], "losses": kept["losses"]}
faults.save({name: tensor.cpu() for name, tensor in results.items()})
"""


def on(device):
    kind, _, index = device.partition(":")
    count = int(index or -1) + 1
    return gpus.environment(count, kind if count else "cuda") | {"DEVICE": device}


def start_on(device, workspace, name, *arguments):
    script = gpus.write(workspace, PRELUDE + RESUMING, on(device).get("FAKEGPU", "cuda"))
    return Trial(workspace, [*script, *arguments], name, on(device))


def without_launcher(workspace, device, *arguments):
    trial = start_on(device, workspace, "alone", *arguments)
    workspace.run(*trial.command, env=trial.env)
    return trial.result()


def resume_elsewhere(workspace, first, second, mode, *arguments):
    trial = start_on(first, workspace, "run", *arguments)
    trial.terminate(f"--workers 1 --mode {mode}", step=4, rank=0)
    trial.env |= on(second)
    trial.resume()
    assert trial.restart_step() > 3
    return trial


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("cuda:0", "cpu"),
        pytest.param("cpu", "cuda:0", marks=pytest.mark.slow),
        pytest.param("cuda:0", "cuda:1", marks=slow),
        pytest.param("emu:1", "cuda:0", marks=slow),
    ],
)
def test_a_run_resumes_on_another_device(workspace, first, second):
    found = resume_elsewhere(workspace, first, second, "sync").result()
    expected = without_launcher(workspace, first)
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], atol=1e-5, err_msg=name)


@slow
@pytest.mark.parametrize(
    ("first", "second", "mode"),
    [
        ("cuda:0", "cpu", "fedavg --sync-every 2"),
        pytest.param("cpu", "cuda:0", "diloco --sync-every 2", marks=slow),
        pytest.param("cuda:1", "cuda:0", "async", marks=slow),
    ],
)
def test_other_modes_resume_on_another_device(workspace, first, second, mode):
    trial = resume_elsewhere(workspace, first, second, mode)
    before, after = ([record["loss"] for record in start] for start in trial.starts())
    # The state was saved when epoch 4 began, and possibly later.
    losses = trial.result()["losses"].tolist()
    assert losses[:4] == before[:4] and losses[-len(after) :] == after


@slow
@pytest.mark.parametrize("device", ["cuda:1", pytest.param("emu:1", marks=slow)])
def test_the_generators_of_all_devices_resume(workspace, device):
    trial = resume_elsewhere(workspace, device, device, "sync", "noisy")
    assert_identical(trial.result(), without_launcher(workspace, device, "noisy"))


@gpus.emulated_only
def test_saving_touches_only_what_it_must(workspace):
    source = """
import fakegpu, json
from windlass._state import _objects, _random, _tree
from windlass.torch._model._replica import TorchReplica

# A GPU that starts after a temporary seed still gets the script's.
torch.manual_seed(5)
with _random.seeded(1):
    _random.restore(_random.capture())
assert not torch.cuda.is_initialized()
model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(9))).to("cuda:1")
assert [generator.initial_seed() for generator in torch.cuda.default_generators] == [5, 5]

optimizer = torch.optim.Adam(model.parameters())
model(torch.ones(2, device="cuda:1")).sum().backward()
optimizer.step()
replica = TorchReplica([model], [optimizer])
before = fakegpu.counters()
saved = _tree.dumps([replica.shared_state(), _objects.capture(model), _random.capture()])
assert (fakegpu.counters() - before)["syncs"] == 1
assert _tree.dumps(_tree.loads(saved)) == saved

# Released versions saved a tensor like this, and one GPU's generator under this name.
header = json.dumps({"format": 1, "tree": ["tensor", "uint8", [2], "cuda:7"]}).encode()
tensor = _objects.restore(None, ("plain", _tree.loads(len(header).to_bytes(8, "little") + header + b"ab")))
assert (tensor.tolist(), str(tensor.device), vars(tensor)) == ([97, 98], "cuda:1", {})
_random.restore({"cuda": torch.Generator("cuda:1").manual_seed(9).get_state()})
assert torch.cuda.default_generators[1].initial_seed() == 9

known = _random.capture()
_random.make_secret(["torch"])
secret = torch.cuda.get_rng_state_all()
with _random.seeded(1):
    assert _random.capture().keys() == {"python", "numpy"}
_random.restore(known), _random.reseed(1)
assert all(map(torch.equal, secret, torch.cuda.get_rng_state_all())) and not secret[1].equal(known["cuda"])
assert fakegpu.contexts() == ["1"]
"""
    workspace.run(*gpus.write(workspace, PRELUDE + source), env=gpus.environment())


def run_two_workers(workspace, source, flags=""):
    trial = Trial(workspace, gpus.write(workspace, PRELUDE + source), env=gpus.environment(1))
    trial.run(f"--workers 2 {flags}")
    return trial


@slow
def test_labels_and_indices_on_a_gpu_give_the_partition_of_the_cpu(workspace):
    source = """
def partitions(device):
    rows = torch.arange(32, device=device)
    x, y = rows.float()[:, None], rows % 4
    whole = data.TensorDataset(x, y)
    half = data.Subset(whole, rows[8:])
    loaders = [data.DataLoader(half, 4), data.DataLoader(whole, 4, sampler=rows.flip(0))]
    loaders += [data.DataLoader(whole, batch_sampler=rows.split(5))]
    found = [fit(nn.Linear(1, 1).cuda(), loader) for loader in loaders]
    found += [fit(nn.Linear(1, 1).cuda(), data.DataLoader(whole, 4), labels=list(y // 2))]
    return [*found, windlass.shard(half).indices, windlass.shard(rows, y.bfloat16())[0].tolist()]

expected = partitions("cpu")
assert partitions("cuda") == expected and [len(rows) for rows in expected] == [12, 16, 16, 16, 12, 16]
"""
    run_two_workers(workspace, source, "--mode fedavg --partition shards:1")


def test_a_stream_on_a_gpu_has_a_common_order_and_common_noise(workspace):
    source = """
class Stream(data.IterableDataset):
    def __iter__(self):
        for row in torch.randperm(16, device="cuda")[windlass.rank() :: windlass.world_size()]:
            yield (torch.stack([row, torch.randn((), device="cuda")]),)

seen = fit(nn.Linear(2, 1).cuda(), data.DataLoader(Stream(), 2), partition=False)
faults.save({"rows": seen[::2], "noise": seen[1::2]})
"""
    first, second = map(run_two_workers(workspace, source).result, range(2))
    assert sorted([*first["rows"], *second["rows"]]) == list(range(16))
    assert list(first["noise"]) == list(second["noise"]) and len(set(first["noise"])) == 8


@pytest.mark.parametrize("flags", ["--workers 2", pytest.param("--workers 1 --mode async", marks=slow)])
def test_tables_on_a_gpu_train_like_those_of_pytorch(workspace, flags):
    source = """
torch.manual_seed(0)
weight, ids, head = torch.randn(9, 3).cuda(), torch.randint(9, (24, 3)).cuda(), nn.Linear(3, 1).cuda()
weight[0] = 0

def tables(library):
    kinds = {"one": library.Embedding, "bag": library.EmbeddingBag}
    return {n: kind.from_pretrained(weight.clone(), freeze=False, padding_idx=0) for n, kind in kinds.items()}

class Model(nn.Module):
    def __init__(self, tables):
        super().__init__()
        self.tables, self.head = tables, copy.deepcopy(head)

    def forward(self, x):
        if type(self.tables) is nn.ModuleDict:
            return self.head(self.tables["one"](x[:, 0]) + self.tables["bag"](x))
        # The ids may be on any device.
        bags = x.flatten().cpu(), torch.arange(0, x.numel(), 3)
        return self.head(sum(self.tables({"one": x[:, 0], "bag": bags}).values()))

plain = Model(nn.ModuleDict(tables(nn)))
optimizer = torch.optim.SGD(plain.parameters(), 0.1)
for x in ids.split(8):
    optimizer.zero_grad()
    plain(x).tanh().mean().backward()
    nn.utils.clip_grad_norm_(plain.parameters(), 0.1)
    optimizer.step()

model = Model(windlass.torch.EmbeddingCollection(tables(windlass.torch)))
assert all(parameter.is_cuda for parameter in model.parameters())
fit(model.cpu().cuda(), data.DataLoader(data.TensorDataset(ids), 8 // windlass.world_size()))
torch.testing.assert_close(windlass.torch.dense_state_dict(model), plain.state_dict(), check_device=False)
"""
    done = Trial(workspace, gpus.write(workspace, PRELUDE + source), env=gpus.environment(1)).run(flags)
    assert "embedding table" not in done.stderr
