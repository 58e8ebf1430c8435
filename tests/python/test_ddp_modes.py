"""DDP scripts outside sync agree with plain loops, and what those modes cannot train is rejected."""

import copy
import textwrap

import pytest
import ranks
from workspace import ROOT

torch = pytest.importorskip("torch")
slow = pytest.mark.slow

# The script and the oracle share this source. Each rank has 5 batches per epoch.
PROBLEM = """
def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)

def loader_of(rank):
    x = torch.randn(40, 4, generator=torch.Generator().manual_seed(rank)) + rank
    return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True).sin()), 8)

def step(model, optimizer, x, y):
    optimizer.zero_grad()
    (model(x) - y).square().mean().backward()
    optimizer.step()
"""
TRAINING = f"""{PROBLEM}
dist.init_process_group("gloo")
model, optimizer = build()
wrapper, loader = DDP(model), loader_of(rank)
for epoch in range(3):
    for x, y in loader:
        step(wrapper, optimizer, x, y)
    dist.all_reduce(total := torch.ones(1))
    assert total == size
torch.save(model.state_dict(), f"own-{{rank}}.pt")
"""
EXACT = "--push-codec f32 --pull-codec f32"


def local_sgd(workers, interval, outer):
    """Local steps, averaging, and an outer optimizer (Douillard et al. 2023, algorithm 1) in one process."""
    exec(PROBLEM, problem := {"torch": torch, "nn": torch.nn})
    server, clients = problem["build"]()[0], [problem["build"]() for _ in range(workers)]
    outer_optimizer = torch.optim.SGD(server.parameters(), **outer)
    batches = [list(problem["loader_of"](rank)) * 3 for rank in range(workers)]
    # Each epoch of five steps ends a round.
    for start, end in ((e + s, e + min(s + interval, 5)) for e in (0, 5, 10) for s in range(0, 5, interval)):
        for (model, optimizer), own in zip(clients, batches, strict=True):
            model.load_state_dict(server.state_dict())
            for batch in own[start:end]:
                problem["step"](model, optimizer, *batch)
        for name, tensor in server.state_dict(keep_vars=True).items():
            mean = sum(model.state_dict()[name] for model, _ in clients) / workers
            if tensor.requires_grad:
                tensor.grad = tensor.detach() - mean
            else:
                tensor.copy_(mean)
        outer_optimizer.step()
    return copy.deepcopy(server.state_dict())


def final_model(workspace):
    return {name: torch.tensor(array) for name, array in workspace.model().items()}


@pytest.mark.parametrize(
    ("workers", "flags", "interval", "outer"),
    [
        (2, f"--mode diloco --sync-every 4 {EXACT}", 4, {"lr": 0.7, "momentum": 0.9, "nesterov": True}),
        (2, "--mode fedavg", 5, {"lr": 1}),
        pytest.param(3, "--mode fedavg --sync-every 6 --servers 2", 6, {"lr": 1}, marks=slow),
        pytest.param(3, "--sync-every 100", 100, {"lr": 1}, marks=slow),
    ],
    ids=["diloco", "fedavg", "fedavg-by-steps", "shorter-than-an-interval"],
)
def test_the_model_file_has_every_step_of_every_worker(workspace, workers, flags, interval, outer):
    ranks.train(workspace, TRAINING, f"--workers {workers} {flags}")
    expected = local_sgd(workers, interval, outer)
    torch.testing.assert_close(final_model(workspace), dict(expected), atol=1e-5, rtol=0)
    assert workspace.summary()["examples"] == 120 * workers
    own = torch.load(workspace.path / "own-0.pt")
    assert torch.allclose(own["0.weight"], expected["0.weight"], atol=1e-5)


@pytest.mark.parametrize(
    "flags",
    [
        "--mode async",
        "--mode ssp --staleness 1 --in-flight 2",
        pytest.param("--mode ssp --staleness 1", marks=slow),
        pytest.param("--mode async --sync-every 3 --staleness-scaling none", marks=slow),
        pytest.param(
            f"--mode diloco --sync-every 3 --in-flight 2 --optimizer sgd --lr 1 {EXACT}", marks=slow
        ),
    ],
)
def test_every_step_counts_between_the_script_s_own_collectives(workspace, flags):
    source = """
    dist.init_process_group("gloo")
    model = nn.Linear(2, 1, bias=False)
    nn.init.zeros_(model.weight)
    wrapper, optimizer = DDP(model), torch.optim.SGD(model.parameters(), lr=1)
    for step in range(20):
        # Each rank moves only its own weight, and by the same amount in every step.
        optimizer.zero_grad()
        (-wrapper(torch.eye(2)[rank])).sum().backward()
        optimizer.step()
        time.sleep(0.02 * rank)
        if step % 7 == 0:
            dist.barrier()
    """
    ranks.train(workspace, source, f"--workers 2 {flags}")
    assert workspace.summary()["examples"] == 40
    # The asynchronous modes add up the updates. DiLoCo averages them, which gives 10. With
    # `--in-flight 2`, a step that is taken during a transfer counts half, which gives at least 5.
    expected = pytest.approx(7.5, abs=2.5) if "diloco" in flags else 20
    assert workspace.model()["weight"].tolist() == [[expected] * 2]


def test_a_model_s_keyword_arguments_can_have_any_name(workspace):
    source = """
    class Flow(nn.Linear):
        def forward(self, x, forward, wrapper):
            return super().forward(x)
    dist.init_process_group("gloo")
    model = DDP(Flow(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    model(torch.ones(3, 2), forward=True, wrapper=None).sum().backward()
    optimizer.step()
    """
    ranks.train(workspace, source, "--workers 2")
    assert workspace.summary()["examples"] == 6


@slow
def test_frozen_parameters_and_constant_buffers_survive_compression(workspace):
    source = """
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(500, 500).requires_grad_(False), nn.BatchNorm1d(500), nn.Linear(500, 1))
    model.register_buffer("frequencies", 0.1 ** torch.arange(8.0))
    torch.save(model.state_dict(), f"before-{rank}.pt")
    wrapper, optimizer = DDP(model), torch.optim.SGD(model[1:].parameters(), lr=0.01)
    for step in range(9):
        optimizer.zero_grad()
        wrapper(torch.randn(4, 500)).square().mean().backward()
        optimizer.step()
    torch.save(model.state_dict(), f"after-{rank}.pt")
    """
    ranks.train(workspace, source, "--workers 2 --mode diloco --sync-every 2")
    before = torch.load(workspace.path / "before-0.pt")
    for after in torch.load(workspace.path / "after-1.pt"), final_model(workspace):
        assert [name for name in before if torch.equal(before[name], after[name])] == [
            "frequencies",
            "0.weight",
            "0.bias",
        ]
    assert "0.weight" not in (workspace.path / "run/plan.toml").read_text()


def test_codecs_compress_the_gradients_of_ddp_in_sync(workspace):
    ranks.train(workspace, TRAINING)
    exact = final_model(workspace)
    (workspace.path / "run").rename(workspace.path / "exact")
    ranks.train(workspace, TRAINING, "--workers 2 --push-codec int8 --pull-codec bf16")
    assert 1e-6 < (final_model(workspace)["0.weight"] - exact["0.weight"]).abs().max() < 1e-2
    own = [torch.load(workspace.path / f"own-{rank}.pt") for rank in range(2)]
    assert torch.equal(own[0]["0.weight"], own[1]["0.weight"])


@pytest.mark.parametrize(
    ("example", "flags", "problem"),
    [
        pytest.param(
            "fsdp",
            "--mode diloco",
            "FSDP or tensor parallelism cannot be used with `--mode diloco`",
            marks=slow,
        ),
        ("pipeline", "--mode async", "pipeline parallelism cannot be used with `--mode async`"),
        pytest.param("fsdp", "--mode fedavg", "FSDP or tensor parallelism cannot be used", marks=slow),
        pytest.param("pipeline", "--mode ssp", "pipeline parallelism cannot be used", marks=slow),
        pytest.param(
            "fsdp", "--push-codec int8", "only to the gradients of DistributedDataParallel", marks=slow
        ),
    ],
)
def test_model_parallelism_requires_plain_sync(workspace, example, flags, problem):
    done = ranks.start(workspace, f"--workers 2 {flags}", ROOT / "examples" / example / "train.py").finish(5)
    assert problem in done.stderr


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--mode diloco --sync-every 5s", "deadlock"),
        pytest.param("--mode async --sync-every 5s", "deadlock", marks=slow),
        pytest.param("--membership elastic", "`--membership elastic`", marks=slow),
        pytest.param("--mode fedavg --cohort 1", "`--cohort`", marks=slow),
        pytest.param("--mode fedbuff", "this `--mode`", marks=slow),
        pytest.param("--checkpoint-every 5steps", "its own checkpoints", marks=slow),
        pytest.param("--mode fedavg --partition iid", "partitions its own data", marks=slow),
    ],
)
def test_flags_that_cannot_apply_are_rejected(workspace, flags, problem):
    done = ranks.train(workspace, "dist.init_process_group()", f"--workers 2 {flags}", code=2)
    assert problem in done.stderr and "cannot be used with a script that opens a process group" in done.stderr


@slow
@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ("wrapper.register_comm_hook(None, None)", "communication hook"),
        ("wrapper = model", "requires a model that is trained through DistributedDataParallel"),
        ("wrapper.join().__enter__()", "join()"),
        (
            "wrapper = DDP(model, process_group=dist.new_subgroups(1)[0])",
            "a part of the model or of the ranks",
        ),
        (
            "from torch.distributed.optim import ZeroRedundancyOptimizer as Zero\n"
            "optimizer = Zero(model.parameters(), torch.optim.SGD, lr=0.1)",
            "ZeroRedundancyOptimizer",
        ),
    ],
    ids=["hook", "no-ddp", "join", "subgroup", "zero"],
)
def test_what_needs_averaged_gradients_is_rejected(workspace, change, problem):
    source = TRAINING.replace("for epoch in", f"{change}\nfor epoch in")
    assert problem in ranks.train(workspace, source, "--workers 2 --mode diloco", code=5).stderr


@slow
def test_ranks_with_different_numbers_of_steps_get_an_error(workspace):
    source = TRAINING.replace("for x, y in loader:", "for x, y in list(loader)[rank:]:")
    done = ranks.train(workspace, source, "--workers 2 --mode diloco --sync-every 5", code=5)
    assert "synchronizing its parameters" in done.stderr and "rank 1" in done.stderr


@slow
def test_a_second_model_replaces_the_first(workspace):
    first = textwrap.dedent("""
    probe = DDP(nn.Linear(3, 3))
    for _ in range(5):
        step(probe, torch.optim.SGD(probe.parameters(), lr=0.1), torch.ones(3), 0)
    """)
    source = TRAINING.replace("model, optimizer = build()\n", f"{first}model, optimizer = build()\n")
    ranks.train(workspace, source, "--workers 2 --sync-every 4")
    torch.testing.assert_close(final_model(workspace), dict(local_sgd(2, 4, {"lr": 1})), atol=1e-5, rtol=0)


# Each step adds 1 to the weight on rank 0, and 3 on rank 1.
COUNTING = """
dist.init_process_group("gloo")
model = nn.Linear(1, 1, bias=False)
nn.init.zeros_(model.weight)
wrapper, optimizer = DDP(model), torch.optim.SGD(model.parameters(), lr=1)

def train(batches):
    for _ in batches:
        optimizer.zero_grad()
        (-wrapper(torch.tensor([1.0 + 2 * rank]))).sum().backward()
        optimizer.step()
"""


@slow
@pytest.mark.parametrize(
    ("mode", "between", "expected"),
    [
        ("fedavg", "", 28),
        ("async --staleness-scaling none", "time.sleep(rank)", 56),
        ("fedavg", "rank or model.load_state_dict({'weight': torch.tensor([[100.0]])})", 114),
        ("fedavg", "model.weight.data.fill_(100)", 114),
    ],
    ids=["fedavg", "async", "loaded", "overwritten"],
)
def test_wrapping_a_model_again_keeps_every_worker_s_steps(workspace, mode, between, expected):
    source = f"{COUNTING}\ntrain(range(7))\n{between}\ndel wrapper\nwrapper = DDP(model)\ntrain(range(7))"
    ranks.train(workspace, source, f"--workers 2 --mode {mode} --sync-every 5")
    assert workspace.model()["weight"].item() == pytest.approx(expected)


@slow
def test_weights_copied_in_at_the_end_bypass_the_outer_optimizer(workspace):
    source = f"{COUNTING}\ntrain(range(12))\nmodel.weight.data.fill_(100 + rank)"
    done = ranks.train(workspace, source, "--workers 2 --mode diloco --sync-every 5")
    assert workspace.model()["weight"].item() == 100 and "replaced its parameters" in done.stderr


@slow
def test_so_do_those_of_a_script_that_joins(workspace):
    source = """
    import torch, windlass, windlass.torch
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    windlass.torch.join(model, optimizer)
    for _ in range(12):
        model.weight.sum().backward()
        optimizer.step()
    model.weight.data.fill_(100 + windlass.rank())
    windlass.torch.finish(model)
    assert model.weight.item() == 100
    """
    workspace.train(source, "--workers 2 --mode diloco --sync-every 5")
    assert workspace.model()["weight"].item() == 100


@slow
@pytest.mark.parametrize(
    ("loops", "warning"),
    [
        ("train(loader); train(loader)", None),
        ("train(islice(loader, 2)); train(islice(loader, 2))", "only when the next one begins"),
        ("train(islice(cycle(loader), 12))", "keeps training after"),
    ],
    ids=["whole", "shortened", "cycled"],
)
def test_fedavg_warns_if_it_cannot_see_where_an_epoch_ends(workspace, loops, warning):
    source = f"{COUNTING}\nfrom itertools import *\nloader = torch.utils.data.DataLoader(range(4))\n{loops}"
    done = ranks.train(workspace, source, "--workers 2 --mode fedavg")
    assert warning in done.stderr if warning else "warning" not in done.stderr


@pytest.mark.first(1)
@pytest.mark.parametrize(("steps", "expected"), [("2", 12), ("2 - index % 2", 9), ("1 + (index == 3)", None)])
def test_a_round_includes_all_steps_on_its_last_batch(workspace, steps, expected):
    # A step adds 1 on rank 0, which has 12 examples, and 3 on rank 1, which has 4.
    loop = f"""
loader = torch.utils.data.DataLoader(range([12, 4][rank]), batch_size=[3, 1][rank])
for epoch in range(2):
    for index, _ in enumerate(loader):
        train(range({steps}))
"""
    done = ranks.train(workspace, COUNTING + loop, "--workers 2 --mode fedavg")
    assert ("keeps training after" in done.stderr) == (expected is None)
    if expected is not None:
        assert (workspace.summary()["steps"], workspace.summary()["examples"]) == (2, 32)
        assert workspace.model()["weight"].item() == 2 * expected


def test_ranks_weigh_the_same_if_rank_0_loads_the_batches_of_all(workspace):
    loop = "train(range(4) if rank else torch.utils.data.DataLoader(range(400), batch_size=100))"
    ranks.train(workspace, COUNTING + loop, "--workers 2 --sync-every 2")
    assert workspace.model()["weight"].item() == 8
