"""What PyTorch builds on a process group works as under torchrun, on the CPU and on GPUs."""

from pathlib import Path

import gpus
import pytest
import ranks
from test_ddp_modes import EXACT, PROBLEM, final_model, local_sgd

pytestmark = pytest.mark.ci

torch = pytest.importorskip("torch")
slow, gpu = pytest.mark.slow, pytest.mark.gpu

CASES = Path(__file__).with_name("feature_cases.py")
SETUP = """
if DEVICE == "cuda":
    torch.cuda.set_device(rank)
dist.init_process_group()
"""


def train(workspace, source, device, flags="", env=None):
    script = ranks.write(workspace, f"DEVICE = {device!r}{SETUP}{source}")
    ranks.start(workspace, f"--workers 2 {flags}", script, env=env, gpu_count=2 * (device == "cuda")).finish()


@pytest.mark.skipif(torch.__version__ < "2.9", reason="older versions of gloo cannot run FSDP2")
@pytest.mark.parametrize(
    "device", [pytest.param("cpu", marks=pytest.mark.slow), pytest.param("cuda", marks=gpu)]
)
def test_features_agree_with_torchrun(workspace, device):
    count = 2 * (device == "cuda")
    ranks.torchrun(workspace, 2, CASES, "theirs", device, gpu_count=count)
    ranks.start(workspace, "--workers 2", CASES, "ours", device, gpu_count=count).finish()
    for rank in range(2):
        found, expected = (torch.load(workspace.path / f"{name}-{rank}.pt") for name in ("ours", "theirs"))
        torch.testing.assert_close(found, expected, atol=1e-6, rtol=0)


COMPILING_AND_SAVING = f"""{PROBLEM}
import copy, torch.distributed.checkpoint as dcp

class Held(dcp.DefaultSavePlanner):
    def create_local_plan(self):
        # Rank 1 joins the save's collective calls only after an epoch's steps. The first save merely
        # lags, because training outside sync begins by waiting for it.
        if rank == 1:
            wait_for(f"trained-{{epoch}}-1") if epoch else time.sleep(1)
        return super().create_local_plan()

model, optimizer = build()
wrapper, loader = torch.compile(DDP(model.to(DEVICE)), backend="eager"), loader_of(rank)
for epoch in range(3):
    state = {{str(rank): model.state_dict()}}
    expected, path = copy.deepcopy(state), f"checkpoint-{{epoch}}"
    saving = dcp.async_save(state, checkpoint_id=path, planner=Held())
    for x, y in loader:
        step(wrapper, optimizer, x.to(DEVICE), y.to(DEVICE))
    touch(f"trained-{{epoch}}-{{rank}}")
    saving.result()
    dcp.load(loaded := copy.deepcopy(state), checkpoint_id=path)
    torch.testing.assert_close(loaded, expected, atol=0, rtol=0)
"""
NESTEROV = {"lr": 0.7, "momentum": 0.9, "nesterov": True}


@pytest.mark.parametrize(
    ("device", "flags", "interval", "outer", "tolerance"),
    [
        ("cpu", f"--mode diloco --sync-every 4 {EXACT}", 4, NESTEROV, 1e-5),
        pytest.param("cuda", "--push-codec bf16", 1, {"lr": 1}, 2e-3, marks=[gpu, pytest.mark.slow]),
        pytest.param("cpu", "--push-codec bf16", 1, {"lr": 1}, 2e-3, marks=slow),
        pytest.param("cpu", "", 1, {"lr": 1}, 1e-5, marks=slow),
        pytest.param("cuda", "--mode fedavg", 5, {"lr": 1}, 1e-5, marks=[gpu, slow]),
        pytest.param("cuda", "--mode async", None, None, None, marks=[gpu, slow]),
        pytest.param("cpu", "--mode ssp --staleness 1", None, None, None, marks=slow),
    ],
)
def test_a_compiled_model_trains_while_it_is_saved(workspace, device, flags, interval, outer, tolerance):
    train(workspace, COMPILING_AND_SAVING, device, flags)
    assert workspace.summary()["examples"] == 240
    if interval is not None:
        found, expected = final_model(workspace), local_sgd(2, interval, outer)
        for name in "0.weight", "1.bias", "3.weight":
            torch.testing.assert_close(found[name], expected[name], atol=tolerance, rtol=0)


MEASURING = """
import contextlib, ctypes, threading, fakegpu
used, losses = {}, []

@contextlib.contextmanager
def measuring(name, unit):
    before, waits = fakegpu.counters(), []
    on_sync = ctypes.CFUNCTYPE(None, ctypes.c_int64)(
        lambda copied: waits.append(copied > 0 or threading.current_thread().name != "windlass-collectives")
    )
    fakegpu._lib.fakegpu_on_sync(on_sync)
    yield
    fakegpu._lib.fakegpu_on_sync(None)
    counts = fakegpu.counters() - before
    assert not counts["device_syncs"] and fakegpu.contexts() == [str(rank)], name
    down, up = (round(counts[key] / unit, 2) for key in ("d2h_bytes", "h2d_bytes"))
    used[name] = [down, up, len(waits), sum(waits)]
    record(used=used)

def measure_steps(name, wrap):
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(3))).cuda()
    unit, x = sum(p.nbytes for p in model.parameters()), torch.randn(2, 64).cuda()
    model = wrap(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    # Windlass cannot tell which of these steps is the last, so DiLoCo does not synchronize in it.
    for _ in "abc":
        with measuring(name, unit):
            optimizer.zero_grad()
            (loss := model(x).square().mean()).backward()
            optimizer.step()
        losses.append(loss.item())

measure_steps("ddp", DDP)
"""
MEASURING_SYNC = """
from torch.distributed.fsdp import fully_shard
measure_steps("fsdp", lambda model: [fully_shard(module) for module in (*model, model)][-1])
x, out, whole = (torch.ones(length).cuda() for length in (100, 100, 200))
for name, call in {
    "broadcast": lambda: dist.broadcast(x, 0),
    "reduce": lambda: dist.reduce(x, 0),
    "all_gather": lambda: dist.all_gather(list(whole.chunk(2)), x),
    "all_to_all": lambda: dist.all_to_all_single(out, x),
    "send": lambda: dist.recv(x, 0) if rank else dist.send(x, 1),
}.items():
    with measuring(name, x.nbytes):
        call()

# As with NCCL, a call sees the result of the one before, and a callback has the right GPU and its own stream.
rank and wait_for("queued")
x.fill_(1)
dist.all_reduce(x, async_op=True)
future = dist.all_reduce(x, async_op=True).get_future()
future = future.then(lambda _: (torch.cuda.current_device(), torch.cuda.current_stream().stream_id != 0))
touch("queued")
assert future.wait() == (rank, True) and x.eq(4).all()
record(used=used, losses=losses)
"""


@gpu
@gpus.emulated_only
def test_transfers_stay_within_their_budgets(workspace):
    train(workspace, MEASURING + MEASURING_SYNC, "cuda")
    records = ranks.records(workspace)
    for rank, record in enumerate(records):
        # Downloads and uploads, in models or inputs. Then all waits, and those that are blocking copies or
        # outside the group's thread.
        assert record["used"] == {
            "ddp": [1, 1, 2, 0],
            "fsdp": [2, 2.5, 18, 0],
            "broadcast": [1 - rank, rank, 1, 0],
            "reduce": [1, 1 - rank, 2 - rank, 0],
            "all_gather": [1, 2, 2, 0],
            "all_to_all": [1, 1, 2, 0],
            "send": [1 - rank, rank, 1, 0],
        }
        assert reported_losses(workspace, rank) == pytest.approx(record["losses"])


@pytest.mark.first(1)
@gpu
@gpus.emulated_only
@pytest.mark.parametrize(
    ("flags", "blocking", "expected"),
    [
        ("--mode diloco --sync-every 10", "0", [0, 0, 0, 0]),
        ("--push-codec int8", "0", [0.27, 1, 2, 0]),
        ("", "1", [1, 1, 5, 4]),
    ],
)
def test_the_transfers_of_ddp_depend_on_the_settings(workspace, flags, blocking, expected):
    train(workspace, MEASURING, "cuda", flags, {"WINDLASS_BLOCKING_COPIES": blocking})
    assert ranks.records(workspace) == [{"used": {"ddp": expected}}] * 2


@gpu
@gpus.emulated_only
def test_a_loss_that_has_not_arrived_is_reported_with_a_later_step(workspace):
    lag = """
from windlass.torch._transfer import Download
answers, is_done = iter([False]), Download.is_done
Download.is_done = lambda download: next(answers, True) and is_done(download)
"""
    train(workspace, f"{lag}{MEASURING}record(losses=losses)", "cuda")
    assert reported_losses(workspace, 0) == pytest.approx([None, *ranks.records(workspace)[0]["losses"][:-1]])


LARGE_BUCKETS = """
class Model(nn.Module):
    def __init__(self, sizes):
        super().__init__()
        self.parts = nn.ParameterList(map(torch.zeros, sizes))

    def forward(self, factors):
        return sum((part * factor).sum() for part, factor in zip(self.parts, factors))

digests = {}
for device in "cpu", "cuda":
    torch.manual_seed(rank)
    model = DDP(Model([400_001, 3, 300_000]).to(device), bucket_cap_mb=1)
    for _ in range(3):
        model([torch.randn(parameter.shape).to(device) for parameter in model.parameters()]).backward()
    gradients = torch.cat([parameter.grad for parameter in model.parameters()]).cpu()
    digests[device] = [gradients.std().item(), gradients.view(torch.int32).sum().item()]
record(**digests)
"""


@gpu
@pytest.mark.parametrize("flags", ["", "--push-codec int8 --pull-codec int8"])
def test_large_buckets_on_a_gpu_get_the_means_of_the_cpu(workspace, flags):
    train(workspace, LARGE_BUCKETS, "cuda", flags)
    first, second = ranks.records(workspace)
    assert first == second and first["cuda"] == first["cpu"]
    # Each gradient is the sum of three means of two standard normal values.
    assert first["cuda"][0] == pytest.approx(1.5**0.5, rel=0.01)


def reported_losses(workspace, rank):
    return [event["loss"] for event in workspace.events("applied") if event["worker"] == rank]
