"""A model on a GPU trains correctly, and its steps stay within their budgets of waits and downloads."""

import gpus
import pytest

pytestmark = gpus.marks

COUNTING = """
import json, os, fakegpu, torch, windlass.torch
from torch import nn
from windlass.torch._transfer import Download

# The worst case: no copy is complete until the host waits for it.
Download.is_done = lambda _: False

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
from windlass.torch import _transfer

_transfer._BUCKET_BYTES = 1 << 18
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
