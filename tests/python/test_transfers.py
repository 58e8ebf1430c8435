"""A model on a GPU trains correctly, and its steps stay within their budgets of waits and downloads."""

import shutil

import gpus
import pytest

pytestmark = gpus.marks

COUNTING = """
import json, os, fakegpu, torch, windlass.torch
from torch import nn
from windlass.torch._transfer import QueuedWork

# The worst case: no copy is complete until the host waits for it.
QueuedWork.is_done = lambda _: False

def convolution(inputs, outputs, size, stride=1):
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))

class Block(nn.Sequential):
    def __init__(self, inputs, outputs):
        stride = outputs // inputs
        shortcut = convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()
        super().__init__(convolution(inputs, outputs, 3, stride), convolution(outputs, outputs, 3), shortcut)

    def forward(self, x):
        return (self[1](self[0](x).relu()) + self[2](x)).relu()

if is_island := "RANK" in os.environ:
    torch.cuda.set_device(int(os.environ["RANK"]))
    torch.distributed.init_process_group("nccl")
widths = [64, 64, 64, 128, 128, 256, 256, 512, 512]
blocks = map(Block, widths, widths[1:])
model = nn.Sequential(convolution(3, 64, 7, 2), *blocks, nn.Flatten(), nn.Linear(512, 1000)).cuda()
assert sum(p.numel() for p in model.parameters()) == 11_689_512, "this is ResNet-18"
size, costs = sum(t.nbytes for t in model.state_dict().values()), []
x = torch.randn(4, 3, 8, 8, device="cuda", requires_grad=True)
# This runs when the backward pass has reached the first layer.
x.register_hook(lambda _: early.append((fakegpu.counters() - before)["syncs"]))
if is_island:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 1e-6)
before, early = fakegpu.counters(), [0]

def record():
    global before
    used, before = fakegpu.counters() - before, fakegpu.counters()
    assert not used["device_syncs"]
    costs.append({"waits": used["syncs"], "in backward": early[-1], "models": used["d2h_bytes"] / size})

windlass.torch.join(model, optimizer)
for step in windlass.steps(5):
    record()
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
if windlass.torch.finish(model):
    json.dump(costs, open("costs.json", "w"))
"""

EXACT = """
import copy, sys, torch, windlass.torch
from torch import nn
from windlass.torch import _buckets

_buckets.DEVICE_BYTES = 1 << 18
torch.manual_seed(0)

class Model(nn.ModuleList):
    def forward(self, x):
        for layer in self:
            x = layer(x.to(layer.weight)).tanh()
        return x.square().mean()

def train(model, optimizer, batches):
    for x in batches:
        optimizer.zero_grad()
        model(x).backward()
        optimizer.step()

data, reference = torch.randn(5, 2, 8, 300), Model(nn.Linear(300, 300) for _ in range(4))
model = copy.deepcopy(reference)
for layer, device in zip(model, ["cuda:0", "cpu", "cuda:1", "cuda:1"]):
    layer.to(device)
model[3].weight.data = model[3].weight.data.T.contiguous().T
train(reference, torch.optim.SGD(reference.parameters(), 5), data)
optimizer = torch.optim.SGD(model.parameters(), 5)
windlass.torch.join(model, optimizer, **eval(f"dict({sys.argv[1]})"))
train(model, optimizer, data[:, windlass.rank()])
windlass.torch.finish(model)
torch.testing.assert_close(model.cpu().state_dict(), reference.state_dict(), atol=1e-6, rtol=0)
"""

# 120 small parameters, 90 statistics and counts, and a constant.
MANY = """
import json, sys, fakegpu, torch, windlass.torch
from torch import nn
from windlass._strategies.local_state import LocalState

# These depend on the time.
LocalState.is_snapshot_due = False
torch.manual_seed(0)
model = nn.Sequential(*(m for _ in range(30) for m in (nn.Linear(96, 96), nn.BatchNorm1d(96))))
model.register_buffer("mask", torch.ones(200, 200))
model.to("cuda", getattr(torch, sys.argv[1]))
size, x = sum(p.nbytes for p in model.parameters()), torch.randn(8, 96).to(model.mask) + windlass.rank()
optimizer = torch.optim.SGD(model.parameters(), 1e-9, momentum=0.9)
windlass.torch.join(model, optimizer)
for step in windlass.steps(15):
    if step == 10:
        before = fakegpu.counters()
    if step == 14:
        used = fakegpu.counters() - before
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
if windlass.torch.finish(model):
    json.dump({k: n / (size if "bytes" in k else 1) for k, n in used.items()}, open("used.json", "w"))
"""

TWINS = """
import numpy as np, torch, windlass.torch
from torch import nn
from windlass._session import session
from windlass._state._layout import FlatLayout
from windlass._state._packer import Correction, Packer
from windlass.torch import _buckets
from windlass.torch._model._device_packer import TorchDevicePacker
from windlass.torch._model._replica import TorchReplica

class Plain:
    def __init__(self, client): self.arena = client.arena
    def parameter_codecs(self): return [("f32", "f32")] * 9

_buckets.DEVICE_BYTES = 4096
windlass.torch.join(joined := nn.Linear(1, 1), torch.optim.SGD(joined.parameters()))
torch.manual_seed(0)
tensors = [torch.randn(shape) for shape in [(3,), (), (40, 50), (7,), (5,), (0, 2), (9, 4), (11,), (6,)]]
tensors[4], tensors[6], tensors[8] = tensors[4].bfloat16(), tensors[6].T, tensors[8].cfloat()
model = nn.ParameterList(tensors).cuda()
replica = TorchReplica([model], [])
layout = FlatLayout(replica.outline().values())
indices = {name: index for index, name in enumerate(replica.outline()) if index != 3}
client = session.current.client
device, host = TorchDevicePacker(replica, layout, indices, Plain(client)), Packer(replica, layout, indices)
looks, updates = [session.current.client.look_ahead() for _ in "ab"], np.zeros((2, layout.size), np.float32)
trend = [torch.randn_like(p) for p in model]
for step in range(40):
    device.write(np.random.default_rng(step).normal(size=layout.size).astype(np.float32))
    base = host.read_into(np.zeros(layout.size, np.float32))
    if step % 7 == 0:
        device.forget_base()
    if step in (11, 13):
        model.to("cpu" if step == 11 else "cuda")
        device = device.regrouped()
    if step == 20:
        [look.forget_step() for look in looks]
    for parameter, direction in zip(model, trend):
        parameter.data += (direction + torch.randn_like(direction) / 2).to(parameter.device)
    momentum = 0.0 if 25 < step < 30 else 0.5 if step > 5 else None
    twins = zip((device, host), updates, looks)
    norms = [it.subtract(update, base, Correction(look, step, momentum)) for it, update, look in twins]
    np.testing.assert_allclose(*updates, atol=2e-5, err_msg=f"step {step}")
    np.testing.assert_allclose(*norms, rtol=1e-5)
    uncorrected = base - host.read_into(np.zeros_like(base))
    assert np.array_equal(updates[1], uncorrected) == (26 < step < 30), step
"""

EDITING = """
import torch, windlass.torch
model = torch.nn.Linear(3, 3).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
windlass.torch.join(model, optimizer, overlap=True)
model(torch.ones(3, device="cuda")).mean().backward()
model.bias.{}[1] *= 1.000001
optimizer.step()
"""


def train(workspace, source, flags, *arguments, count=1, code=0, **variables):
    workspace.write(source)
    command = ["windlass", "train", "--run-dir", "run", *flags.split(), "--", gpus.python(), "script.py"]
    return workspace.run(*command, *arguments, env=gpus.environment(count) | variables, code=code)


@pytest.mark.slow
@gpus.emulated_only
@pytest.mark.parametrize(
    ("flags", "waits", "models"),
    [
        ("", 8, 1.01),
        pytest.param("--mode async", 8, 1.01, marks=pytest.mark.slow),
        pytest.param("--mode diloco", 0, 0, marks=pytest.mark.slow),
        pytest.param("--nproc-per-worker 2", 8, 1.01, marks=pytest.mark.slow),
        pytest.param("--mode diloco --nproc-per-worker 2", 0, 0, marks=pytest.mark.slow),
    ],
)
def test_resnet_18_stays_within_its_budget(workspace, flags, waits, models):
    train(workspace, COUNTING, f"--workers 1 --checkpoint-every never {flags}", count=2)
    print(costs := workspace.json("costs.json"))
    # The first steps check the script, and DDP rearranges its buckets.
    join, first, _, *later = costs
    assert join["models"] < 1.01 and first["models"] < models + 0.01
    for step in later:
        assert step["waits"] <= waits and step["models"] <= models and step["in backward"] == 0


@gpus.emulated_only
@pytest.mark.parametrize(
    ("flags", "dtype", "exchanges", "models"),
    [
        ("", "float32", 4, 1.06),
        ("", "bfloat16", 4, 1.1),
        ("--mode async", "float32", 4, 1.06),
        pytest.param("--mode async", "bfloat16", 4, 1.1, marks=pytest.mark.slow),
        pytest.param("--mode async --in-flight 2", "float32", 4, 1.06, marks=pytest.mark.slow),
        # Its default codec is int8.
        ("--mode diloco --sync-every 2", "float32", 2, 0.3),
        ("--mode fedavg --sync-every 2", "float32", 2, 1.06),
    ],
)
def test_an_exchange_of_many_tensors_takes_few_copies_and_waits(workspace, flags, dtype, exchanges, models):
    train(workspace, MANY, f"--workers 2 --checkpoint-every never {flags}", dtype, count=2)
    print(used := {name: count / exchanges for name, count in workspace.json("used.json").items()})
    assert used["d2h"] <= 6 and used["h2d"] <= 3 and used["syncs"] <= 5
    assert all(0.9 * models <= used[name] <= models for name in ("d2h_bytes", "h2d_bytes"))


def test_the_device_computes_the_update_that_rust_does(workspace):
    train(workspace, TWINS, "--workers 2 --mode async", count=gpus.up_to(2))


@gpus.emulated_only
def test_a_full_gpu_leaves_the_update_to_the_cpu_with_the_same_result(workspace):
    full = "import torch; torch.cuda.mem_get_info = lambda _: (1 << 20, 1 << 30)"
    models = []
    for prelude in "", full:
        shutil.rmtree(workspace.path / "run", ignore_errors=True)
        done = train(
            workspace,
            prelude + MANY.replace("1e-9", "1e-4"),
            "--workers 2 --mode diloco --sync-every 2",
            "float32",
        )
        assert ("the CPU computes this worker's updates" in done.stderr) == bool(prelude)
        models.append((workspace.path / "run/model.safetensors").read_bytes())
    assert models[0] == models[1]


@gpus.emulated_only
def test_a_variable_makes_every_copy_blocking(workspace):
    check = "import fakegpu; used = fakegpu.counters(); assert used['syncs'] >= used['d2h'] + used['h2d']"
    train(workspace, EXACT + check, "--workers 2", "", count=4, WINDLASS_BLOCKING_COPIES="1")


@pytest.mark.parametrize("options", ["", "share='gradients'", "share='updates'", "overlap=True"])
def test_a_model_on_two_gpus_and_the_cpu_matches_one_process(workspace, options):
    train(workspace, EXACT, "--workers 2", options, count=4)


@pytest.mark.parametrize(
    ("edited", "message"), [("data", "changed bias between two steps"), ("grad.data", "was modified after")]
)
def test_an_edit_on_the_gpu_is_noticed(workspace, edited, message):
    assert message in train(workspace, EDITING.format(edited), "--workers 1", code=5).stderr


def test_a_checksum_changes_with_any_bit_and_with_the_order():
    import torch

    from windlass.torch._model._measures import checksum

    torch.manual_seed(0)
    for dtype in torch.float32, torch.bfloat16, torch.float64, torch.int8, torch.complex64:
        tensor = (50 * torch.randn(600, 500)).to(dtype)
        assert checksum(tensor).equal(checksum(tensor.T.contiguous().T))
        found = {tuple(checksum(other).tolist()) for other in (tensor, -tensor, tensor.flip(0))}
        for bit in torch.randint(8 * tensor.nbytes, (30,)).tolist():
            tensor.view(torch.uint8).view(-1)[bit // 8] ^= 1 << bit % 8
            found.add(tuple(checksum(tensor).tolist()))
        assert len(found) == 33


def test_summaries_are_the_sum_and_the_norm_of_each_tensor():
    import torch

    from windlass.torch._model._replica import TorchReplica

    torch.manual_seed(0)
    tensors = [
        torch.randn(shape) + 1 for shape in [(3,), (), (1024,), (0, 2), (400, 500), (33, 77), (5,), (9,)]
    ]
    tensors[5], tensors[6], tensors[7] = tensors[5].T, tensors[6].bfloat16(), tensors[7] * (1 + 2j)
    replica = TorchReplica([torch.nn.ParameterList(tensors)], [])
    reals = [(torch.view_as_real(t) if t.is_complex() else t).double() for t in tensors]
    expected = torch.tensor([[t.sum(), t.norm(), t.numel()] for t in reals])
    found = torch.from_numpy(replica.summaries(replica.trained_names()))
    torch.testing.assert_close(found, expected, rtol=1e-6, atol=1e-6)


STREAMS = """
import torch
from windlass.torch import _transfer

tensor, producers = torch.ones(1, device="cuda"), _transfer.Producers()
record, waited = producers.recorder(tensor.device), []
type(_transfer._side_stream(tensor.device)).wait_stream = lambda _, stream: waited.append(stream.stream_id)
for stream in (streams := [torch.cuda.Stream(), torch.cuda.Stream()]):
    with torch.cuda.stream(stream):
        assert record(tensor) is None and record != producers.add
producers.mark_ready()
producers.mark_ready()
assert sorted(waited) == sorted(stream.stream_id for stream in streams)
"""


def test_a_download_waits_for_each_stream_that_has_computed_a_gradient(workspace):
    workspace.run(*gpus.write(workspace, STREAMS), env=gpus.environment())
