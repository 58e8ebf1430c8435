"""What changes a model in a way that the script did not ask for gets a warning."""

import re

import numpy as np
import pytest
import ranks
from workspace import requires

from windlass._runtime._fingerprint import are_equal, of_dataset

TORCH = """
import itertools, torch, windlass.torch
from torch import nn
from torch.utils.data import DataLoader
model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 3))
optimizer = torch.optim.SGD(model[1].parameters(), lr=0.1)
loader = DataLoader(torch.randn(21, 2), batch_size=4)
loss_of = lambda x: model(x).square().mean()
def join(**options):
    return windlass.torch.join(model, optimizer, loader, **options)
def train(batches):
    for x in batches:
        optimizer.zero_grad()
        loss_of(x).backward()
        optimizer.step()
def prefetched(batches):
    return (batch for batch, _ in itertools.pairwise(itertools.chain(batches, [None])))
{body}
"""
MANUAL = """
for x in join():
    weight, bias = model[1].parameters()
    weight.grad, bias.grad = torch.autograd.grad(loss_of(x), [weight, bias])
    {edit}
    optimizer.step()
"""
CROSS_ENTROPY = "loss_of = lambda x: nn.functional.cross_entropy(model(x), torch.arange(len(x)) % 3, {})"
BY_MEAN = "loss_of = lambda x: model(x).sum() / windlass.mean(x.abs().sum())\ntrain(join())"
LOADING = """
train(batches := join())
if windlass.rank() == {rank}:
    model.load_state_dict(model.state_dict())
train(batches)
"""
CACHED = """
class Cached(torch.utils.data.Dataset):
    def __init__(self):
        self.rows, self.cache = torch.randn(32, 2), [None] * 32
    __len__ = lambda self: 32
    def __getitem__(self, index):
        self.cache[index] = self.rows[index]
        return self.cache[index]
loader = DataLoader(Cached(), 4)
"""
SCHEDULE = """
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 2 * len(loader) // windlass.world_size())
batches = join()
for x in itertools.chain(batches, batches):
    train([x])
    scheduler.step()
assert scheduler.get_last_lr() == [0]
"""
BROKEN_CHECKS = """
from windlass._runtime import _agreement, _fingerprint
_fingerprint.of_dataset = _agreement._differences = windlass.torch._exchange._loss._terms = None
"""
DROPOUT = "model.append(nn.Dropout())\n"
TORCH_CASES = {
    "plain": ("train(join())", "", None),
    "prefetching": ("train(prefetched(join()))", "", "get the wrong weights"),
    "prefetching equal batches": (
        "loader = DataLoader(torch.randn(16, 2), 4); train(prefetched(join()))",
        "",
        None,
    ),
    "prefetching in fedavg": (
        "batches = join()\nfor _ in windlass.epochs(1): train(prefetched(batches))",
        "--mode fedavg",
        "each round ends before",
    ),
    "cycling": ("train(itertools.islice(itertools.cycle(join()), 9))", "", "get the wrong weights"),
    "manual gradients": (MANUAL.format(edit=""), "", None),
    "clipped manual gradients": (
        MANUAL.format(edit="nn.utils.clip_grad_norm_(model.parameters(), 1)"),
        "",
        "clipping applies to each worker's own",
    ),
    "opaque dataset": (
        "class Lazy:\n  __len__, __getitem__ = lambda self: 16, lambda self, i: torch.ones(2) * i\n"
        "loader = DataLoader(Lazy(), 4)\ntrain(join())",
        "",
        None,
    ),
    "cross-entropy": (CROSS_ENTROPY.format("") + "\ntrain(join())", "", None),
    "class weights": (CROSS_ENTROPY.format("torch.rand(3)") + "\ntrain(join())", "", "has class weights"),
    "padding": (CROSS_ENTROPY.format("ignore_index=0") + "\ntrain(join())", "", "ignores some targets"),
    "scaled class weights": (
        CROSS_ENTROPY.format("torch.rand(3)") + " / 4\ntrain(join())",
        "",
        "has class weights",
    ),
    "summed": (CROSS_ENTROPY.format("reduction='sum'") + "\ntrain(join())", "", "[summed-loss]"),
    "mixup": (
        "loss_of = lambda x: (mix := torch.rand(())) * model(x).mean() + (1 - mix) * model(-x).mean()\n"
        "train(join())",
        "",
        None,
    ),
    "cached dataset": (CACHED + "train(join())", "", None),
    "schedule of the divided length": (SCHEDULE, "", None),
    "bug in a check": (BROKEN_CHECKS + "train(join())", "", "[failed-check]"),
    "same batches with dropout": (DROPOUT + "join()\ntrain(loader)", "--mode async", "[identical-batches]"),
    "own slices with dropout": (DROPOUT + "join()\ntrain(torch.randn(6, 4, 2))", "", None),
    "one graph with own labels": (
        "loss_of = lambda x: model(x)[windlass.rank()].mean()\njoin()\ntrain([loader.dataset] * 6)",
        "",
        None,
    ),
    "mean over a selection": (
        "loss_of = lambda x: model(x)[: 1 + windlass.rank()].mean()\ntrain(join())",
        "",
        "by another number",
    ),
    "averaged by hand": (
        "penalty = lambda: nn.functional.mse_loss(model[1].bias, torch.ones(3), reduction='sum')\n"
        "loss_of = lambda x: model(x).sum() / len(x) + model[1].weight.norm(dim=0).sum() + penalty()\n"
        "train(join())",
        "",
        None,
    ),
    "mean of a short batch": (BY_MEAN, "", "like a full batch"),
    "mean of a filler": ("loader = iter(torch.randn(3, 4, 2))\n" + BY_MEAN, "", "like a full batch"),
    "mean after a step": ("for x in join():\n train([x])\n windlass.mean(x.mean())", "", "like a full batch"),
    "mean over tokens": (
        "loss_of = lambda x: model(x).sum() / x.abs().sum()\ntrain(join())",
        "",
        "by another number",
    ),
    "mean over all workers' tokens": (
        "loader = DataLoader(loader.dataset, 4, drop_last=True)\n" + BY_MEAN,
        "",
        None,
    ),
    "loading on rank 0": (LOADING.format(rank=0), "", None),
    "loading on rank 1": (LOADING.format(rank=1), "", "worker 1 loaded weights when worker 0 did not"),
    "loading on rank 1 in fedavg": (LOADING.format(rank=1), "--mode fedavg", "when worker 0 did not"),
    "unused parameter": (
        "loss_of = lambda x: (x @ model[1].weight.T).mean()\ntrain(join())",
        "--mode softsync",
        "1.bias has no gradient",
    ),
    "frozen on one worker": (
        "batches = join(); model[0].weight.data.add_(windlass.rank()); train(batches)",
        "--mode softsync",
        "frozen parameters of worker 1 differ",
    ),
    "few examples in another order": (
        "loader = DataLoader(loader.dataset[:8].roll(windlass.rank(), 0), 2); train(join())",
        "--mode async",
        "is in another order",
    ),
    "loading in async": (
        "for x in join(): train([x]); model.load_state_dict(model.state_dict())",
        "--mode async",
        "overwrite whatever faster workers",
    ),
}


def check(errors, warning):
    assert warning in errors if warning else "warning" not in errors and "note:" not in errors


@requires("torch")
@pytest.mark.parametrize("case", TORCH_CASES)
def test_pytorch(workspace, case):
    body, flags, warning = TORCH_CASES[case]
    check(workspace.train(TORCH.format(body=body), f"--workers 2 --servers 1 {flags}").stderr, warning)


@requires("torch")
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_identical_batches_are_recorded_even_if_the_warning_is_silenced(workspace, mode, monkeypatch):
    monkeypatch.setenv("WINDLASS_IGNORE_WARNINGS", "identical-batches")
    body = DROPOUT * (mode == "async") + "join()\ntrain(loader)"
    assert "identical" not in workspace.train(TORCH.format(body=body), f"--workers 2 --mode {mode}").stderr
    workers = [e["worker"] for e in workspace.events("milestone") if e["reached"] == "identical batches"]
    assert workers and len(workers) == len(set(workers))


@pytest.mark.first(1)
@requires("torch")
@pytest.mark.parametrize("mode", ["sync", "softsync"])
def test_an_unchanged_script_gets_hints_that_it_can_follow(workspace, mode):
    body = DROPOUT + "train(loader.dataset.split(4))\noptimizer.state_dict()"
    python, script = workspace.write(TORCH.format(body=body))
    command = f"windlass train --workers 2 --mode {mode}".split()
    errors = workspace.run(*command, "--", python, "-m", "windlass", script).stderr
    assert errors.count("[identical-batches]\nhint: ") == 1 and "join" not in errors and "exact" not in errors
    if mode == "softsync":
        assert "[server-optimizer]\nhint: add `--sync-every 1`" in errors
        followed = workspace.run(*command, "--sync-every", 1, "--", python, "-m", "windlass", script)
        assert "[server-optimizer]" not in followed.stderr


@requires("torch")
def test_an_unchanged_script_that_splits_its_stream_gets_no_warning(workspace):
    source = """
        import os, torch
        rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        class Stream(torch.utils.data.IterableDataset):
            def __iter__(self):
                return iter(torch.arange(48.0)[rank::size, None])
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.001)
        for rows in torch.utils.data.DataLoader(Stream(), 4):
            model(rows).mean().backward()
            optimizer.step()
    """
    python, script = workspace.write(source)
    command = "windlass train --run-dir run --workers 2 --".split()
    errors = workspace.run(*command, python, "-m", "windlass", script).stderr
    assert "warning" not in errors and workspace.summary()["examples"] == 48


@pytest.mark.first(1)
@requires("torch")
@pytest.mark.ci
@pytest.mark.parametrize("compiled", ["model", "loss_of"])
def test_watching_the_inputs_does_not_disturb_a_compiled_model(workspace, compiled):
    body = f"""
join()
torch._dynamo.config.error_on_recompile, call = True, nn.Module.__call__
{compiled} = torch.compile({compiled}, backend="eager", fullgraph=True)
train(torch.randn(6, 4, 2))
assert nn.Module.__call__ is call
"""
    check(workspace.train(TORCH.format(body=body), "--workers 2 --servers 1").stderr.lower(), None)


@requires("torch")
def test_a_script_silences_a_warning_by_its_name(workspace):
    body = "import os\nos.environ['WINDLASS_IGNORE_WARNINGS'] = 'summed-loss, float64'\n"
    body += "model[0].double().forward = abs\n"
    errors = workspace.train(TORCH.format(body=body + "train(prefetched(join()))"), "--workers 2").stderr
    assert re.findall(r"^warning: .* \[(.*)\]$", errors, re.MULTILINE) == ["prefetching"]


@requires("torch")
def test_a_script_that_cannot_see_the_final_model_is_told_where_it_is(workspace):
    body = "train(itertools.islice(join(), 2))"
    done = workspace.train(TORCH.format(body=body), "--workers 2 --servers 1 --sync-every 50")
    assert "the final model is model.safetensors" in done.stderr


@requires("torch")
def test_a_torchrun_script_without_the_module_gets_a_hint(workspace):
    done = workspace.train(
        "import torch\ntorch.distributed.init_process_group('gloo')", "--workers 1", code=5
    )
    assert "hint: start a script that is written for torchrun with `python -m windlass" in done.stderr


@requires("torch")
def test_ranks_that_list_their_data_in_different_orders(workspace):
    source = """
    dist.init_process_group("gloo")
    model = DDP(nn.Linear(1, 1))
    optimizer, data = torch.optim.SGD(model.parameters(), 0.1), torch.arange(20.0).roll(rank)[:, None] / 20
    for x in torch.utils.data.DataLoader(data, 2, sampler=torch.utils.data.DistributedSampler(data)):
        model(x).mean().backward()
        optimizer.step()
    """
    assert "is in another order" in ranks.train(workspace, source, "--workers 2 --sync-every 2").stderr


@pytest.mark.parametrize(
    "column",
    [np.arange(1000), np.random.default_rng(0).random((1000, 3)), [(f"a/{n}.png", 0) for n in range(1000)]],
    ids=["labels", "features", "files"],
)
def test_two_swapped_examples_change_the_fingerprint_of_a_dataset(column):
    swapped = column.copy()
    swapped[5:6], swapped[700:701] = column[700:701], column[5:6]
    assert [are_equal(of_dataset(column), of_dataset(other)) for other in (column.copy(), swapped)] == [
        True,
        False,
    ]


ARRAYS = """
import numpy as np, windlass
run = windlass.join({{"w": np.full(200, windlass.rank(), np.float32)}}, examples=8)
{start}
for _ in windlass.epochs(4):
    run.share([np.zeros(200, np.float32)], examples=1)
run.finish()
"""


@pytest.mark.parametrize(
    ("start", "flags", "warning"),
    [
        ("run.arrays()", "", None),
        (
            "run.arrays(), windlass.shard(np.arange(21), labels=np.arange(21) % 2)",
            "--partition dirichlet:1",
            "omits 1 of the 21 examples",
        ),
        ("", "--mode async", "that step is discarded"),
        ("run.arrays()", "--evaluate-every 9", "counts examples, and the run has only 8 examples"),
        ("run.arrays()", "--mode fedavg --evaluate-every 9", "counts rounds, and the run has only 1 round,"),
    ],
)
def test_arrays(workspace, start, flags, warning):
    check(workspace.train(ARRAYS.format(start=start), f"--workers 2 --servers 1 {flags}").stderr, warning)


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ("--workers 3", None),
        ("--clients 100", None),
        ("--clients 70 --partition dirichlet:1 --validation 1000", "omits 60 of the 59000 examples"),
        ("--clients 10", None),
        ("--evaluate-every 5000", "`--evaluate-every 5000` counts rounds, and the run has only 20 rounds"),
    ],
)
def test_built_in_fedavg(workspace, flags, warning):
    command = f"windlass plan --model softmax --mode fedavg --rounds 20 {flags}"
    check(workspace.run(*command.split()).stderr, warning)


KERAS = """
import keras, numpy as np, windlass.keras
x, y = windlass.shard(*np.random.default_rng(0).normal(size=(2, 40, 3)).astype("float32"))
scale = keras.layers.Normalization()
scale.adapt(x)
model = keras.Sequential([keras.Input((3,)), scale, keras.layers.Dense(3)])
model.compile("sgd", keras.losses.MeanSquaredError(reduction="sum"))
model.fit(x, y, batch_size=10, validation_split=0.2, verbose=0, callbacks=[windlass.keras.Share()])
model.compile("sgd", lambda y, found: keras.ops.sqrt(keras.ops.mean((y - found) ** 2)))
model.fit(x, y, batch_size=10, verbose=0, callbacks=[windlass.keras.Share()])
model = keras.Sequential([keras.Input((3,)), keras.layers.Dropout(0.5), keras.layers.Dense(3)])
model.compile("sgd", "mse")
x = np.random.default_rng(0).normal(size=(40, 3))
model.fit(x, x, batch_size=10, shuffle=False, verbose=0, callbacks=[windlass.keras.Share()])
"""


@pytest.mark.ci
@requires("keras", "torch")
def test_keras(workspace):
    errors = workspace.train(KERAS, "--workers 2 --servers 1").stderr
    assert (
        "adapted a Normalization layer to different data" in errors
        and "not a mean over the examples" in errors
    )
    assert "validation_split holds out" in errors and "as with an RMSE" in errors
    assert errors.count("[identical-batches]") == 1


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("sizes", "warning"),
    [
        ([1, 1, 50, 1, 1, 1], "once for each worker"),
        ([50, 1, 1, 1], "once for each worker"),
        ([0, 1, 1, 50, 40, 0, 0, 0, 50], None),
    ],
)
def test_parameters_that_are_replaced_instead_of_stepped(workspace, sizes, warning):
    source = f"""
    import numpy as np, windlass
    run = windlass.join({{"w": np.zeros(200, np.float32)}})
    for size in {sizes}:
        run.share([run.arrays()[0] + size], examples=1)
    run.finish()
    """
    check(workspace.train(source, "--workers 2 --servers 1 --mode async").stderr, warning)


@pytest.mark.ci
@requires("jax")
def test_jax_keys_that_are_replaced_by_those_of_rank_0(workspace):
    source = """
    import jax, windlass.jax
    share = windlass.jax.join({"w": jax.numpy.ones(200), "key": jax.random.key(windlass.rank())})
    share.finish(share.params)
    """
    assert "replaced each worker's own random keys" in workspace.train(source, "--workers 2").stderr


RESTARTED = """
import os, pathlib
def main():
    batches, history = join(share="updates"), []
    for epoch in windlass.epochs(4):
        train(batches)
        history.append(epoch)
        if epoch == 1 and not pathlib.Path("killed").exists():
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), 9)
    print("epochs", history)
main()
"""


@requires("torch")
def test_a_loop_in_a_function_resumes_with_one_note_about_its_variables(workspace):
    done = workspace.train(TORCH.format(body=RESTARTED), "--workers 1 --servers 1 --restarts 2")
    assert "epochs [1, 2, 3]" in done.stdout and done.stderr.count("unless they are in state=") == 1


FOLLOWED_HINT = """
import copy
data, weights, alone = torch.randn(21, 2), torch.tensor([1.0, 5, 25]), copy.deepcopy(model)
labels = lambda x: (x > 0).sum(1)
loader = DataLoader(data, 4, drop_last=True)
summed = lambda x: nn.functional.cross_entropy(model(x), labels(x), weights, reduction="sum")
loss_of = lambda x: summed(x) / windlass.mean(weights[labels(x)].sum())
train(join())
windlass.torch.finish(model)
optimizer = torch.optim.SGD(alone[1].parameters(), lr=0.1)
loss_of = lambda x: nn.functional.cross_entropy(alone(x), labels(x), weights)
train(DataLoader(data, 8, drop_last=True))
print("difference", float((model[1].weight - alone[1].weight).detach().abs().max()))
"""


@requires("torch")
@pytest.mark.ci
def test_following_the_hint_about_class_weights_gives_the_model_of_one_process(workspace):
    done = workspace.train(TORCH.format(body=FOLLOWED_HINT), "--workers 2")
    assert float(re.search(r"difference (\S+)", done.stdout)[1]) < 1e-6 and "warning:" not in done.stderr
