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
EXTRA_STATE = """
class Counter(nn.Identity):
    get_extra_state, set_extra_state = lambda self: 1, lambda self, state: None
model.append(Counter())
"""
TIME_FIRST = """
class Stream(torch.utils.data.IterableDataset):
    __iter__ = lambda self: iter(torch.ones(16, 9, 2).cumsum(0))
loader = DataLoader(Stream(), 4, collate_fn=nn.utils.rnn.pad_sequence)
"""
LOADING = """
train(batches := join())
if windlass.rank() == {rank}:
    model.load_state_dict(model.state_dict())
train(batches)
"""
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
    "clamped manual gradients": (MANUAL.format(edit="bias.grad = bias.grad.clamp(0, 1)"), "", "any clipping"),
    "clipping hook": (
        "model[1].bias.register_hook(torch.sign)\ntrain(join())",
        "",
        "hooks on parameters run",
    ),
    "opaque dataset": (
        "class Lazy:\n  __len__, __getitem__ = lambda self: 16, lambda self, i: torch.ones(2) * i\n"
        "loader = DataLoader(Lazy(), 4)\ntrain(join())",
        "",
        "cannot look into a dataset of type Lazy",
    ),
    "cross-entropy": (CROSS_ENTROPY.format("") + "\ntrain(join())", "", None),
    "class weights": (CROSS_ENTROPY.format("torch.rand(3)") + "\ntrain(join())", "", "has class weights"),
    "padding": (CROSS_ENTROPY.format("ignore_index=0") + "\ntrain(join())", "", "ignores some targets"),
    "scaled class weights": (
        CROSS_ENTROPY.format("torch.rand(3)") + " / 4\ntrain(join())",
        "",
        "has class weights",
    ),
    "summed by hand": ("loss_of = lambda x: model(x).square().sum()\ntrain(join())", "", "is summed"),
    "summed and scaled": (
        "loader = DataLoader(torch.randn(24, 2), 4)\n"
        "loss_of = lambda x: 0.02 * model(x).sum()\ntrain(join())",
        "",
        "is summed",
    ),
    "mean over a selection": (
        "loss_of = lambda x: model(x)[: 1 + windlass.rank()].mean()\ntrain(join())",
        "",
        "by another number",
    ),
    "RMSE": ("loss_of = lambda x: model(x).square().mean().sqrt()\ntrain(join())", "", "such as an RMSE"),
    "contrastive": ("loss_of = lambda x: (model(x) @ model(-x).T).mean()\ntrain(join())", "", "contrastive"),
    "RMSE in later epochs": (
        "train(batches := join())\nloss_of = lambda x: model(x).square().mean().sqrt()\n"
        "for _ in range(8): train(batches)",
        "",
        "such as an RMSE",
    ),
    "averaged by hand": (
        "penalty = lambda: torch.nn.utils.parameters_to_vector(model.parameters()).abs().sum()\n"
        "loss_of = lambda x: model(x).sum() / len(x) + model[1].weight.abs().sum() + penalty()\n"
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
        "--mode async",
        "1.bias has no gradient",
    ),
    "extra state": (EXTRA_STATE + "train(join())", "", "extra state of Counter"),
    "time-first stream": (TIME_FIRST + "train(join())", "", "more rows than the batch size of 4"),
    "frozen and weight decay": ("train(join())", "--mode fedavg --weight-decay 0.1", "shrinks the frozen"),
    "frozen on one worker": (
        "batches = join(); model[0].weight.data.add_(windlass.rank()); train(batches)",
        "--mode async",
        "frozen parameters of worker 1 differ",
    ),
    "unseeded split": (
        "import numpy as np\nrows = np.random.default_rng().permutation(20).tolist()\n"
        "loader = DataLoader(torch.utils.data.Subset(loader.dataset, rows), 2); train(join())",
        "--mode async",
        "is in another order",
    ),
    "loading in async": (
        "batches = join(); train(batches); model.load_state_dict(model.state_dict()); train(batches)",
        "--mode async",
        "overwrite whatever faster workers",
    ),
}


def check(errors, warning):
    assert warning in errors if warning else "warning" not in errors


@requires("torch")
@pytest.mark.parametrize("case", TORCH_CASES)
def test_pytorch(workspace, case):
    body, flags, warning = TORCH_CASES[case]
    check(workspace.train(TORCH.format(body=body), f"--workers 2 --servers 1 {flags}").stderr, warning)


@requires("torch")
@pytest.mark.parametrize(
    ("loss", "relates"),
    [
        ("y.sum(1).topk(2).values.mean()", True),
        ("y[:, 0].logcumsumexp(0).mean()", True),
        ("(y[:, :1] - y[None, :, 0]).relu().mean()", True),
        ("y.sum() / (y.square().sum() + 1)", True),
        ("y.std()", True),
        ("torch.cdist(y, y).mean()", True),
        ("torch.cosine_similarity(y[:, None], y[None], -1).mean()", True),
        ("y.topk(2).values.mean() + y.log_softmax(-1).std(1).mean()", False),
        ("(y.sum(1) / y.square().sum(1)).mean()", False),
        ("(y @ torch.nn.functional.normalize(layer.weight).T).mean() + layer.weight.std()", False),
        ("y.mean() / layer.bias[0].exp()", False),
    ],
)
def test_losses_that_relate_examples_are_recognized(loss, relates):
    import torch

    from windlass.torch._exchange._loss import _relates_examples

    layer = torch.nn.Linear(4, 4)
    value = eval(loss, {"torch": torch, "layer": layer, "y": layer(torch.randn(4, 4))})
    assert _relates_examples(value.grad_fn, examples=4) == relates


@requires("torch")
def test_a_script_that_cannot_see_the_final_model_is_told_where_it_is(workspace):
    done = workspace.train(TORCH.format(body="train(join())"), "--workers 2 --servers 1 --sync-every 50")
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
        ("--clients 10", "selects one of the 10 clients"),
        ("--clients 10 --fraction 0.1", None),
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
    assert "only if the loss is a mean of per-example losses" in errors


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
import copy, os, pathlib, numpy as np
def main():
    batches, ema, rng = join(share="updates"), copy.deepcopy(model), np.random.default_rng(0)
    best, count, overwritten, alias = dict(epoch=-1), 0, 0, model
    for epoch in windlass.epochs(4, state=STATE):
        overwritten = epoch
        train(batches)
        ema[1].bias.data.add_(rng.random())
        best["epoch"], count = overwritten, count + INCREMENT
        if epoch == 1 and not pathlib.Path("killed").exists():
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), 9)
main()
"""


@requires("torch")
@pytest.mark.parametrize(
    ("state", "increment", "names"), [("[]", "1", ["best, count, ema, rng"]), ("[best, ema, rng]", "0", [])]
)
def test_a_restart_names_the_variables_that_it_has_reset(workspace, state, increment, names):
    body = RESTARTED.replace("STATE", state).replace("INCREMENT", increment)
    errors = workspace.train(TORCH.format(body=body), "--workers 1 --servers 1").stderr
    assert re.findall("that the loop changes: (.*)", errors) == names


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
