"""PyTorch scripts under `windlass train`, compared with plain PyTorch."""

import copy
import re
from types import SimpleNamespace

import numpy as np
import pytest
from interpreters import torch_python

torch = pytest.importorskip("torch")
nn = torch.nn

SCRIPT = """
import os, pathlib, signal, torch, windlass, windlass.torch
from torch import nn
torch.manual_seed(0)
x = torch.randn(480, 6)
data = torch.utils.data.TensorDataset(x, (x.sum(1) > 0).long())
loader = torch.utils.data.DataLoader(data, batch_size=16, shuffle={shuffle}, num_workers={loader_workers})
torch.multiprocessing.set_start_method("fork", force=True)
model = nn.Sequential(nn.Linear(6, 8), {layer}, nn.Tanh(), nn.Linear(8, 2))
optimizer = torch.optim.{optimizer}
loader = windlass.torch.join(model, optimizer, loader, {options})
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
for epoch in range(2):
    for batch, (a, b) in enumerate(loader):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(a), b).backward()
        {before_step}
        optimizer.step()
        {after_step}
    schedule.step()
windlass.torch.finish(model)
state = torch.cat([v.flatten().float() for v in model.state_dict().values()]).tolist()
print("state", *state)
"""
DEFAULTS = {
    "optimizer": "SGD(model.parameters(), lr=0.1)",
    "layer": "nn.Identity()",
    "shuffle": False,
    "loader_workers": 1,
    "options": "",
    "before_step": "",
    "after_step": "",
}
TWO_GROUPS = "[{'params': model[0].parameters()}, {'params': model[3].parameters(), 'lr': 0.02}]"

# Trains once under Windlass, where it is killed halfway, and once without. Its argument selects a variant.
RESTARTED = """
import os, sys, torch, windlass.torch
def train(joins, variant=sys.argv[1]):
    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.randn(160, 8), batch_size=4)
    loader = list(loader) if variant == "list" else loader
    model = torch.nn.Linear(8, 1)
    model.register_buffer("mask", torch.tensor([0, -torch.inf]))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, fused=variant == "scaled")
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
    scaler = torch.amp.GradScaler("cpu", enabled=variant == "scaled")
    if joins:
        loader = windlass.torch.join(model, optimizer, loader, scheduler=schedule, share="gradients")
    for batch, x in enumerate(loader):
        if batch == 22 and not os.path.exists("killed"):
            open("killed", "w"); os.kill(os.getpid(), 9)
        scaler.scale((model(x) - model.mask.exp().sum()).square().mean()).backward()
        if batch % 4 == 3:
            scaler.step(optimizer); scaler.update(); optimizer.zero_grad(); schedule.step()
    if joins:
        windlass.torch.finish(model)
    return model.state_dict()
torch.testing.assert_close(train(True), train(False), atol=1e-6, rtol=0)
"""


def script(**parts):
    return SCRIPT.format(**{**DEFAULTS, **parts})


def train(workspace, flags, run="run", **parts):
    """Returns the model's flattened state after training under the launcher."""
    stdout = workspace.train(script(**parts), flags, run=run).stdout
    return [float(number) for number in re.search(r"^state (.*)$", stdout, re.MULTILINE)[1].split()]


def train_without_launcher(**parts):
    scope = {}
    exec(script(**parts, loader_workers=0), scope)
    return scope["state"]


def diloco_reference(sync_every, lr, momentum):
    """Trains the model of SCRIPT with two DiLoCo workers (Douillard et al. 2023, algorithm 1)."""
    torch.manual_seed(0)
    x = torch.randn(480, 6)
    y = (x.sum(1) > 0).long()
    model = nn.Sequential(nn.Linear(6, 8), nn.Identity(), nn.Tanh(), nn.Linear(8, 2))
    shared = [p.detach().clone() for p in model.parameters()]
    outer = torch.optim.SGD(shared, lr=lr, momentum=momentum, nesterov=True)
    workers = [copy.deepcopy(model) for _ in range(2)]
    optimizers = [torch.optim.SGD(w.parameters(), lr=0.1, momentum=0.9) for w in workers]
    for step in range(30):
        for rank, (worker, optimizer) in enumerate(zip(workers, optimizers, strict=True)):
            optimizer.param_groups[0]["lr"] = 0.1 if step < 15 else 0.05
            batch = torch.arange(rank, 480, 2)[step % 15 * 16 :][:16]
            optimizer.zero_grad()
            nn.functional.cross_entropy(worker(x[batch]), y[batch]).backward()
            optimizer.step()
        if (step + 1) % sync_every == 0:
            for parameter, *replicas in zip(shared, *(w.parameters() for w in workers), strict=True):
                parameter.grad = parameter - torch.stack([r.detach() for r in replicas]).mean(0)
            outer.step()
            for worker in workers:
                for replica, parameter in zip(worker.parameters(), shared, strict=True):
                    replica.data.copy_(parameter)
    return torch.cat([parameter.flatten() for parameter in shared]).tolist()


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["list", "scaled"])
def test_accumulation_schedulers_scalers_and_masks_survive_a_restart(workspace, variant):
    workspace.run(
        *"windlass train --run-dir run --workers 1 --restarts 2 --".split(),
        *workspace.write(RESTARTED),
        variant,
    )
    assert set(workspace.model()) == {"weight", "bias", "mask"}


@pytest.mark.slow
def test_a_snapshot_that_falls_due_during_accumulation_loses_no_gradient(workspace):
    due_after_batch_20 = (
        "import inspect\n"
        "from windlass._strategies.local_state import LocalState\n"
        "batch = lambda: max(frame.frame.f_locals.get('batch', 0) for frame in inspect.stack(0)"
        " if frame.function == 'train')\n"
        "LocalState.is_snapshot_due = property(lambda _: batch() == 20)\n"
    )
    command = workspace.write(due_after_batch_20 + RESTARTED)
    result = workspace.run(
        *"windlass train --run-dir run --workers 1 --restarts 2 --".split(), *command, "list"
    )
    assert "restarting it" in result.stdout + result.stderr


def test_the_last_local_steps_of_an_unmodified_script_count(workspace):
    # It inspects a batch before it builds the model, then adds 1 to the weight in each step.
    workspace.write("""
    import torch
    loader = torch.utils.data.DataLoader(torch.ones(22, 1).double())
    next(iter(loader))
    model = torch.nn.Linear(1, 1, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    for x in loader:
        optimizer.zero_grad(); (-model(x)).sum().backward(); optimizer.step()
    """)
    launcher = "windlass train --run-dir run --workers 2 --sync-every 5 --optimizer sgd --lr 1 --"
    workspace.run(*launcher.split(), torch_python(), "-m", "windlass", "script.py")
    assert workspace.model()["weight"].item() == 11


@pytest.mark.parametrize(("kept", "names"), [("None", ["weight"]), ("optimizer", ["0.weight", "1.weight"])])
def test_an_unmodified_script_is_warned_if_its_earlier_model_is_saved_too(workspace, kept, names):
    workspace.write(f"""
    import torch
    for _ in range(2):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        for x in torch.utils.data.DataLoader(torch.ones(4, 1)):
            model(x).sum().backward(); optimizer.step()
        kept = {kept}
    """)
    launcher = "windlass train --run-dir run --workers 1 --"
    done = workspace.run(*launcher.split(), torch_python(), "-m", "windlass", "script.py")
    assert sorted(workspace.model()) == names
    assert ("an earlier optimizer still exists" in done.stderr) == (len(names) == 2)


@pytest.mark.parametrize(
    ("optimizer", "share"),
    [
        (f"SGD({TWO_GROUPS}, lr=0.1, momentum=0.9, nesterov=True)", "gradients"),
        pytest.param("Adadelta(model.parameters())", "auto", marks=pytest.mark.slow),
        ("Adadelta(model.parameters())", "updates"),
        *(
            pytest.param(f"{name}({TWO_GROUPS}, lr=0.01, weight_decay=0.1)", share, marks=pytest.mark.slow)
            for name in ("SGD", "RMSprop", "Adam", "AdamW")
            for share in ("gradients", "updates")
        ),
    ],
    ids=lambda text: text.partition("(")[0],
)
def test_one_worker_matches_plain_pytorch(workspace, optimizer, share):
    state = train(workspace, "--workers 1", optimizer=optimizer, options=f"share={share!r}")
    np.testing.assert_allclose(state, train_without_launcher(optimizer=optimizer), atol=1e-6, rtol=0)


def test_diloco_matches_the_algorithm_of_the_paper(workspace):
    flags = "--workers 2 --mode diloco --sync-every 5 --push-codec f32 --pull-codec f32"
    state = train(workspace, flags, optimizer="SGD(model.parameters(), lr=0.1, momentum=0.9)")
    np.testing.assert_allclose(state, diloco_reference(sync_every=5, lr=0.7, momentum=0.9), atol=1e-5, rtol=0)


@pytest.mark.ci
def test_the_processes_of_torchrun_act_as_one_worker(workspace):
    workspace.write("""
    import torch, torch.distributed as dist, windlass.torch
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    x = torch.randn(480, 6)
    data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))
    sampler = torch.utils.data.distributed.DistributedSampler(data)
    loader = torch.utils.data.DataLoader(data, batch_size=8, sampler=sampler)
    model = torch.nn.Linear(6, 1)
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    loader = windlass.torch.join(model, optimizer, loader)
    for epoch in range(4):
        for a, b in loader:
            optimizer.zero_grad()
            (model(a) - b).square().mean().backward()
            optimizer.step()
    saves = windlass.torch.finish(model)
    state = torch.cat([v.detach().flatten() for v in model.parameters()])
    replicas = [torch.empty_like(state) for _ in range(2)]
    dist.all_gather(replicas, state)
    assert torch.equal(*replicas)
    assert saves == (dist.get_rank() == 0 and windlass.rank() == 0)
    if saves: print("error", (state - torch.tensor([1.0] * 6 + [0])).abs().max().item())
    dist.destroy_process_group()
    """)
    torchrun = [torch_python(), "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = "windlass train --workers 2 --sync-every 5 --".split()
    done = workspace.run(*command, *torchrun, "script.py", env={"PYTHON_EXEC": torch_python()})
    assert float(re.search(r"^error (\S+)$", done.stdout, re.MULTILINE)[1]) < 0.3


def test_buffers_are_synchronized_and_overlap_is_bitwise_identical(workspace):
    layer = "nn.BatchNorm1d(8)"
    state = train(workspace, "--workers 1", layer=layer, options="share='gradients'")
    np.testing.assert_allclose(state, train_without_launcher(layer=layer), atol=1e-6, rtol=0)
    overlap = {"options": "overlap=True", "before_step": "windlass.log(batch=batch)"}
    assert train(workspace, "--workers 1", run="overlapped", layer=layer, **overlap) == state


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ({"after_step": "optimizer.param_groups[0]['momentum'] = 0.5"}, "momentum changed during training"),
        (
            {
                "options": "overlap=True",
                "before_step": "if batch == 3: nn.utils.clip_grad_norm_(model.parameters(), 0.001)",
            },
            "the gradient of 0.weight was modified after backward()",
        ),
        (
            {"options": "overlap=True", "before_step": "model(a).sum().backward()"},
            "3.bias received a second gradient",
        ),
        (
            {"layer": "nn.Linear(8, 8).requires_grad_(False)", "after_step": "model.requires_grad_()"},
            "1.weight was frozen",
        ),
    ],
    ids=["momentum", "clipping", "accumulation", "unfreezing"],
)
def test_changes_that_the_servers_would_miss_are_rejected(workspace, parts, message):
    parts = {"options": "share='gradients'", **parts}
    stderr = workspace.train(script(**parts), "--workers 1 --mode async", code=5).stderr
    assert re.search(f"{re.escape(message)}.*\nhint: ", stderr)


@pytest.mark.slow
def test_killing_a_worker_does_not_change_the_result_of_the_servers_optimizer(workspace):
    parts = {
        "optimizer": "Adam(model.parameters(), lr=0.01)",
        "shuffle": True,
        "options": "share='gradients'",
    }
    kill = (
        "if (windlass.rank(), epoch, batch) == (1, 1, 4) and not os.path.exists('killed'): "
        "pathlib.Path('killed').touch(); os.kill(os.getpid(), signal.SIGKILL)"
    )
    undisturbed = train(workspace, "--workers 2", run="undisturbed", **parts)
    assert train(workspace, "--workers 2 --restarts 2", after_step=kill, **parts) == undisturbed
    assert (workspace.path / "killed").exists()


def test_released_cursor_and_optimizer_files_still_load(tmp_path):
    from windlass._strategies.local_state import LocalState
    from windlass.torch._model._replica import TorchReplica

    np.array([[4, 1], [8, 2], [12, 3]], "<u8").tofile(tmp_path / "worker-1-of-2.bookmark")
    np.savez(tmp_path / "worker-1.npz", **{"0 momentum_buffer": np.float32([1, 2])})
    files = LocalState(SimpleNamespace(directory=tmp_path, rank=1, size=2))
    assert files.load_bookmark(step=2) == (8, 2)
    parameter = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([parameter], lr=0.1, momentum=0.9)
    TorchReplica([], [optimizer]).load_released_state(files.released_optimizer_file, steps=2)
    assert optimizer.state[parameter]["momentum_buffer"].tolist() == [1, 2]
