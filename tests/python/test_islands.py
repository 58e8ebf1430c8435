"""Workers with several GPUs train the model that plain PyTorch does."""

import copy
import itertools
import json

import gpus
import pytest

torch = pytest.importorskip("torch")
import island_script as script  # noqa: E402

pytestmark = gpus.marks
MODES = {
    "sync": "--checkpoint-every 6steps",
    "diloco": "--sync-every 4 --push-codec f32 --pull-codec f32 --membership fixed --checkpoint-every 1steps",
    "fedavg": "--checkpoint-every 1steps",
}


def train(workspace, flags, *arguments, workers=2, code=0):
    command = f"windlass train --run-dir run --workers {workers} --nproc-per-worker 2 {flags} --".split()
    return workspace.run(*command, gpus.python(), *arguments, env=gpus.environment(2 * workers), code=code)


def records_of(workspace, worker, process):
    """Returns the ids and the random numbers of each step. A repeated step must have had the same ones."""
    records = {}
    for line in (workspace.path / f"batches-{worker}-{process}.jsonl").read_text().splitlines():
        epoch, batch, *record = json.loads(line)
        assert records.setdefault((epoch, batch), record) == record
    return records


def steps_of(workspace, workers, epoch):
    """Returns the ids of each step, worker and process, without fillers. Each example occurs once."""
    records = [[records_of(workspace, worker, process) for process in range(2)] for worker in range(workers)]
    seen, steps = [], []
    for step in sorted(key for key in records[0][0] if key[0] == epoch):
        steps.append([[] for _ in records])
        for worker, process in itertools.product(range(workers), range(2)):
            if not set(ids := records[worker][process][step][0]) <= set(seen):
                steps[-1][worker].append(ids)
                seen += ids
    assert sorted(seen) == list(range(script.EXAMPLES))
    return steps


def weighted_mean(states, weights):
    return {
        key: sum(state[key].double() * weight for state, weight in zip(states, weights, strict=True))
        / sum(weights)
        for key in states[0]
    }


def take_step(model, optimizer, scheduler, workers):
    """Steps on the joined batch. Each process normalizes by itself, and process 0's buffers count."""
    _, x, y = script.build()
    workers, buffers = [parts for parts in workers if parts], []
    optimizer.zero_grad()
    for parts in workers:
        copies = [copy.deepcopy(dict(model.named_buffers())) for _ in parts]
        for ids, own in zip(parts, copies, strict=True):
            loss = torch.nn.functional.mse_loss(torch.func.functional_call(model, own, x[ids]), y[ids])
            (loss * len(ids) / sum(map(len, itertools.chain(*workers)))).backward()
        buffers.append(copies[0])
    assert torch.nn.utils.clip_grad_norm_(model.parameters(), script.NORM_MAX) > script.NORM_MAX / 2
    optimizer.step()
    scheduler.step()
    model.load_state_dict(weighted_mean(buffers, [len(parts[0]) for parts in workers]), strict=False)


def plain_pytorch(workspace, mode, workers=2):
    shared = script.build()[0]
    models = [copy.deepcopy(shared) for _ in range(1 if mode == "sync" else workers)]
    trainers = [(model, *script.optimizer_for(model)) for model in models]
    settings = {"lr": 0.7, "momentum": 0.9, "nesterov": True} if mode == "diloco" else {"lr": 1}
    outer = torch.optim.SGD(shared.parameters(), **settings)
    for epoch in range(script.EPOCHS):
        steps = steps_of(workspace, workers, epoch)
        for step, (index, trainer) in itertools.product(steps, enumerate(trainers)):
            take_step(*trainer, step if mode == "sync" else [step[index]])
        examples = [sum(len(ids) for step in steps for ids in step[index]) for index in range(len(models))]
        mean = weighted_mean([model.state_dict() for model in models], examples)
        for name, parameter in shared.named_parameters():
            parameter.grad = (parameter.detach() - mean.pop(name)).float()
        outer.step()
        shared.load_state_dict(mean, strict=False)
        for model in models:
            model.load_state_dict(shared.state_dict())
    return shared


def assert_close(found, model):
    tensors = {key: torch.as_tensor(value) for key, value in found.items()}
    torch.testing.assert_close(tensors, dict(model.state_dict()), atol=1e-5, rtol=0)


def loss_of(model):
    _, x, y = script.build()
    return pytest.approx(torch.nn.functional.mse_loss(model.eval()(x), y).item(), abs=1e-4)


@pytest.mark.parametrize(
    ("kind", "mode"),
    [
        *[("fsdp", "sync"), ("ddp", "fedavg")],
        *(pytest.param(*pair, marks=pytest.mark.slow) for pair in [("ddp", "sync"), ("ddp", "diloco")]),
        *(pytest.param("fsdp", mode, marks=pytest.mark.slow) for mode in ["diloco", "fedavg"]),
    ],
)
def test_two_workers_match_plain_pytorch_although_a_process_is_killed(workspace, kind, mode):
    done = train(workspace, f"--mode {mode} {MODES[mode]} --restarts 2", script.__file__, kind, "kill")
    assert (workspace.path / "killed-follower").exists() and "first step" not in done.stderr
    expected, draws = plain_pytorch(workspace, mode), set()
    assert_close(workspace.model(), expected)
    for worker, process in itertools.product(range(2), range(2)):
        result = torch.load(workspace.path / f"result-{worker}-{process}.pt")
        assert_close(result.pop("model"), expected)
        records = records_of(workspace, worker, process)
        own_sum, mean = sum(sum(ids) for ids, _ in records.values()), pytest.approx(10 / 6)
        assert result == {"saves": worker == process == 0, "length": 4, "sum": own_sum, "mean": mean}
        draws.update(records[0, 0][1])
    assert len(draws) == 8
    assert mode == "sync" or workspace.summary()["examples"] == script.EPOCHS * script.EXAMPLES


@pytest.mark.slow
def test_a_sharded_model_is_evaluated_and_its_examples_are_counted(workspace):
    train(workspace, "", script.__file__, "fsdp", "evaluate", workers=1)
    summary = workspace.summary()
    assert summary["examples"] == script.EPOCHS * script.EXAMPLES
    assert summary["test_loss"] == loss_of(plain_pytorch(workspace, "sync", workers=1))


def test_a_site_trains_and_validates_with_several_gpus(workspace, study):
    from safetensors.torch import load_file

    command = ["--nproc-per-worker", 2, "--", gpus.python(), script.__file__]
    workspace.run(
        "windlass", "describe", "--out", "first.safetensors", *command, "ddp", env=gpus.environment()
    )
    server = study.serve(f"--init-from first.safetensors --sites 1 --rounds {script.EPOCHS}")
    study.invite("s0")
    study.join("s0", *command, "fsdp", "validate", env=gpus.environment()).finish()
    server.finish()
    expected = plain_pytorch(workspace, "fedavg", workers=1)
    # The server does not count batches.
    expected[1].num_batches_tracked.zero_()
    assert_close(load_file(study.path / "model.safetensors"), expected)
    assert workspace.summary("study")["test_loss"] == loss_of(expected)


# The first layer's gradient comes last. Its hook waits until the leader has sent a later layer's bucket.
OVERLAPPING = """
import copy, os, sys, time, torch, torch.distributed as dist, windlass.torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from windlass._strategies import Average
from windlass.torch import _buckets

device, wrapping, overlaps = sys.argv[1], sys.argv[2], sys.argv[3] == "True"
_buckets.DEVICE_BYTES = 1 << 18
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")
torch.manual_seed(0)
reference = nn.Sequential(*(nn.Linear(401, 401) for _ in range(4)))
model = copy.deepcopy(reference).to(device)
if wrapping == "fsdp":
    mesh = dist.init_device_mesh(device, (2,))
    # FSDP2 reduces the last layer last, because that belongs to the outer module.
    wrapped = [fully_shard(module, mesh=mesh) for module in (*model[:-1], model)][-1]
else:
    wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.1)
steps = torch.randn(5, 2, 2, 3, 401)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for batches in steps:
    gradients = torch.autograd.grad(reference(batches).square().mean(), reference.parameters())
    for parameter, gradient in zip(reference.parameters(), gradients):
        parameter.data -= 0.1 * gradient
windlass.torch.join(wrapped, optimizer)
sent, send = [], Average.send_in_place
Average.send_in_place = lambda *arguments: (sent.append(step), send(*arguments))

def wait(_):
    deadline = time.monotonic() + 20
    while overlaps and step > 1 and dist.get_rank() == 0 and step not in sent:
        assert time.monotonic() < deadline, "nothing was sent during the backward pass"
        time.sleep(0.001)

def watch(module, inputs, output):
    output.register_hook(wait)

model[0].register_forward_hook(watch)
for step, batches in enumerate(steps):
    wrapped(batches[windlass.rank(), dist.get_rank()].to(device)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
windlass.torch.finish(wrapped)
assert overlaps or not sent
for found, expected in zip(model.parameters(), reference.parameters()):
    torch.testing.assert_close((found.full_tensor() if wrapping == "fsdp" else found).cpu(), expected)
"""


@pytest.mark.parametrize(
    ("device", "wrapping", "flags"),
    [
        ("cpu", "ddp", ""),
        ("cuda", "ddp", ""),
        ("cuda", "fsdp", ""),
        pytest.param("cpu", "fsdp", "", marks=pytest.mark.slow),
        pytest.param("cuda", "ddp", "--no-overlap", marks=pytest.mark.slow),
    ],
)
def test_sync_exchanges_gradients_during_the_backward_pass(workspace, device, wrapping, flags):
    workspace.write(OVERLAPPING)
    train(workspace, flags, "script.py", device, wrapping, str(not flags))


UNUSUAL_SHARDED = """
import copy, sys, torch, torch.distributed as dist, windlass.torch
from torch import nn
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(0)
reference = nn.Sequential(shared := nn.Linear(401, 401), nn.Linear(401, 401), shared)
reference.register_buffer("cache", torch.zeros(3))
model, steps = copy.deepcopy(reference), torch.randn(4, 2, 2, 3, 401)
mesh = dist.init_device_mesh("cpu", (2,))
for module in model[0], model[1], model:
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for batches in steps:
    reference(batches).square().mean().backward()
    with torch.no_grad():
        for parameter in reference.parameters():
            parameter -= 0.1 * parameter.grad
    reference.zero_grad()
windlass.torch.join(model, optimizer)
for step, batches in enumerate(steps):
    model(batches[windlass.rank(), dist.get_rank()]).square().mean().backward()
    if step == 2 and sys.argv[1] == "resized":
        model.cache = torch.ones(5)
    optimizer.step()
    optimizer.zero_grad()
windlass.torch.finish(model)
for found, expected in zip(model.parameters(), reference.parameters()):
    torch.testing.assert_close(found.full_tensor(), expected)
"""


def test_a_sharded_module_may_be_called_twice_in_a_step(workspace):
    workspace.write(UNUSUAL_SHARDED)
    train(workspace, "", "script.py", "shared")


@pytest.mark.slow
def test_a_resized_buffer_of_a_sharded_model_is_named(workspace):
    workspace.write(UNUSUAL_SHARDED)
    done = train(workspace, "--mode async", "script.py", "resized", code=5)
    assert "the shape of cache has changed" in done.stderr


SHARDED = """
import json, os, sys, fakegpu, torch, torch.distributed as dist, windlass.torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from windlass._strategies.local_state import LocalState
from windlass.torch import _transfer

if sys.argv[1] == "full":
    _transfer.free_bytes = lambda _: 1000
LocalState.is_snapshot_due = False
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(255, 255) for _ in range(8))).cuda()
fully_shard(model)
optimizer, inputs = torch.optim.SGD(model.parameters(), 0.1), torch.randn(8, 2, 3, 255).cuda()
windlass.torch.join(model, optimizer)
for step in windlass.steps(8):
    if step == 4:
        before = fakegpu.counters()
    if step == 6 and dist.get_rank() == 0:
        json.dump(fakegpu.counters() - before, open(f"{sys.argv[1]}.json", "w"))
    optimizer.zero_grad()
    (model(inputs[step, dist.get_rank()]) - 1).square().sum().div(100).backward()
    optimizer.step()
windlass.torch.finish(model)
"""


@gpus.emulated_only
@pytest.mark.parametrize("flags", ["", pytest.param("--in-flight 2", marks=pytest.mark.slow)])
def test_the_gpu_encodes_the_update_of_a_sharded_model_unless_it_is_full(workspace, flags):
    workspace.write(SHARDED)
    flags += " --mode diloco --membership fixed --sync-every 2 --checkpoint-every never"
    models = []
    for memory in "full", "free":
        done = train(workspace, flags, "script.py", memory, workers=1)
        assert ("cannot spare" in done.stderr) == (memory == "full")
        models.append(workspace.model())
        (workspace.path / "run").rename(workspace.path / memory)
    torch.testing.assert_close(*models, atol=0, rtol=0)
    # One round in int8 takes 1.0625 bytes per element instead of 4.
    full, free, elements = workspace.json("full.json"), workspace.json("free.json"), 8 * 255 * 256
    for name in "d2h_bytes", "h2d_bytes":
        assert (full[name] - free[name]) / elements > 2.9
