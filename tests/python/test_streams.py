"""An epoch over a stream trains on every example, however the script has split or shuffled it."""

import dataclasses
import random
from pathlib import Path

import numpy as np
import pytest
from workspace import requires

pytestmark = requires("torch")

SCRIPT = """
import json, numpy as np, torch, windlass.torch
from torch.utils.data import DataLoader, IterableDataset
rank = windlass.rank()

class Stream(IterableDataset):
    def __init__(self, read):
        self.read = read
    def __iter__(self):
        return iter(self.read())

{setup}
seen = []
for dataset in [{datasets}]:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    loader = windlass.torch.join(model, optimizer, DataLoader(dataset, 4))
    for epoch in windlass.epochs(2):
        seen.append([])
        for batch in loader:
            model(batch["id"].sqrt()[:, None]).mean().backward()
            optimizer.step()
            seen[-1] += batch["id"].tolist()
    windlass.torch.finish(model)
json.dump(seen, open(f"seen-{{rank}}.json", "w"))
"""
ALL = list(range(48))


def train(workspace, datasets, flags="", setup=""):
    """Returns the examples of both workers in each epoch, and the warnings."""
    done = workspace.train(SCRIPT.format(setup=setup, datasets=datasets), f"--workers 2 --servers 1 {flags}")
    epochs = zip(workspace.json("seen-0.json"), workspace.json("seen-1.json"), strict=True)
    return [sorted(first + second) for first, second in epochs], done.stderr


@pytest.mark.parametrize("flags", ["", pytest.param("--mode async", marks=pytest.mark.slow), "--mode fedavg"])
def test_a_stream_that_the_script_has_split_is_not_split_again(workspace, flags):
    epochs, errors = train(workspace, "Stream(lambda: ({'id': i} for i in range(rank, 48, 2)))", flags)
    assert epochs == [ALL] * 2 and "read different streams" in errors


GENERATORS = """
import functools, random
from numpy.random import default_rng
at_module_level = default_rng()
class Shuffler:
    def __init__(self):
        self.generators = [random.Random()]
    def __call__(self):
        return self.generators[0].sample(range(48), 48)
orders = [
    lambda: random.sample(range(48), 48),
    lambda: torch.randperm(48).tolist(),
    lambda: default_rng().permutation(48),
    lambda: random.Random().sample(range(48), 48),
    lambda: at_module_level.permutation(48),
    Shuffler(),
]
def streams(part):
    return [Stream(lambda order=order: ({'id': i} for i in order()[part])) for order in orders]
"""
NO_PARTITION = "windlass.torch.join = functools.partial(windlass.torch.join, partition=False)\n"
# These streams cannot be pickled. test_loader_processes.py and test_stream_property.py also spawn processes.
PROCESSES = """
processes = dict(num_workers=1, persistent_workers=True, multiprocessing_context="fork")
DataLoader = functools.partial(DataLoader, **processes)
"""
SETTINGS = [
    pytest.param("", "", id="sync"),
    pytest.param("--mode async", PROCESSES, id="async-processes", marks=pytest.mark.slow),
    pytest.param("--mode fedavg", "", id="fedavg", marks=pytest.mark.slow),
]


@pytest.mark.parametrize(("flags", "setup"), SETTINGS)
def test_any_unseeded_shuffle_yields_each_example_once(workspace, flags, setup):
    datasets = "*streams(slice(None)), *streams(slice(rank, None, 2))"
    assert train(workspace, datasets, flags, GENERATORS + setup)[0] == [ALL] * 24


@pytest.mark.parametrize(("flags", "setup"), SETTINGS)
def test_without_partitioning_a_split_loses_nothing_and_samples_differ(workspace, flags, setup):
    datasets = "*streams(slice(rank, None, 2)), *streams(slice(8))"
    epochs, errors = train(workspace, datasets, flags, GENERATORS + NO_PARTITION + setup)
    assert epochs[:12] == [ALL] * 12 and "warning" not in errors
    assert all(len(epoch) == 16 and len(set(epoch)) > 8 for epoch in epochs[12:])


NOISY = """
def chunks():
    for start in range(0, 48, 6):
        yield from (start + i for i in {shuffle})
def noisy(ids, noise):
    for i in itertools.islice(ids, rank, None, 2):
        numbers = [float(noise()) for _ in range(1 + i % 3)]
        yield {{'id': i + abs(numbers[0]) % 1}}
import itertools
torch.set_default_dtype(torch.float64)
"""
SPLIT_SETTINGS = [
    pytest.param("", NO_PARTITION, id="sync"),
    pytest.param("--mode async", NO_PARTITION + PROCESSES, id="async-processes", marks=pytest.mark.ci),
]


def assert_complete(epochs):
    assert [[int(value) for value in epoch] for epoch in epochs] == [ALL] * len(epochs)


@pytest.mark.first(1)
@pytest.mark.parametrize(("flags", "setup"), SPLIT_SETTINGS)
def test_noise_after_a_split_leaves_later_shuffles_alone(workspace, flags, setup):
    shuffle = "random.sample(list(np.random.permutation(torch.rand(6).multinomial(6).numpy())), 6)"
    noises = ["random.gauss(0, 1)", "np.random.randn()", "torch.randn_like(torch.ones(()))"]
    streams = [f"noisy(chunks(), lambda: {noise})" for noise in noises]
    streams += [f"noisy(range(48), {own}.normal)" for own in ("default_rng()", "at_module_level")]
    datasets = ", ".join(f"Stream(lambda: {stream})" for stream in streams)
    epochs, _ = train(workspace, datasets, flags, GENERATORS + NOISY.format(shuffle=shuffle) + setup)
    assert_complete(epochs)


@pytest.mark.parametrize(("flags", "setup"), SPLIT_SETTINGS)
def test_seeds_by_rank_and_a_column_of_noise_lose_no_examples(workspace, flags, setup):
    setup = (
        GENERATORS + NOISY.format(shuffle="np.random.choice(6, 6, False)") + setup + "np.random.seed(rank)"
    )
    stream = "(row | {'noise': torch.randn(2)} for row in noisy(chunks(), lambda: np.random.randn()))"
    assert_complete(train(workspace, f"Stream(lambda: {stream})", flags, setup)[0])


def test_a_split_stream_keeps_its_own_seed_and_is_not_restarted_if_reading_consumes_it(workspace):
    setup = GENERATORS + NOISY.format(shuffle="[]") + "once, files = iter(range(48)), [[], range(48)]"
    streams = [f"noisy({ids}, np.random.randn)" for ids in ("once", "files.pop()")]
    streams += ["({'id': i} for i in (random.seed(5) or random.sample(range(48), 24))[rank::2])"]
    epochs, _ = train(workspace, ", ".join(f"Stream(lambda: {stream})" for stream in streams), setup=setup)
    chosen = sorted(random.Random(5).sample(range(48), 24))
    assert [[int(value) for value in epoch] for epoch in epochs] == [ALL, [], ALL, [], chosen, chosen]


def test_sorting_by_noise_loses_no_examples(workspace):
    stream = "Stream(lambda: noisy(np.random.normal(size=48).argsort(), np.random.normal))"
    assert_complete(train(workspace, stream, setup=GENERATORS + NOISY.format(shuffle="[]") + NO_PARTITION)[0])


def test_workers_add_the_same_noise_unless_it_is_seeded_by_rank(workspace):
    setup = (
        GENERATORS
        + NO_PARTITION
        + """
torch.set_default_dtype(torch.float64)
transform = eval("lambda: torch.rand(()).item()", {"__name__": "torchvision.transforms", "torch": torch})
def noisy(noise, seed=int):
    seed(rank)
    return ({'id': i + noise()} for i in range(rank, 48, 2))
"""
    )
    noises = [
        "np.random.rand",
        "default_rng().random",
        "default_rng(rank).random",
        "random.random, random.seed",
        "transform",
    ]
    epochs, _ = train(workspace, ", ".join(f"Stream(lambda: noisy({n}))" for n in noises), setup=setup)
    distinct = [len({round(value % 1, 10) for value in epoch}) for epoch in epochs]
    # An augmentation is no exception, because a filter before the split may depend on it.
    assert distinct[::2] == distinct[1::2] == [24, 24, 48, 48, 24]


def test_a_split_stream_can_repeat_its_draws_for_an_image_and_its_mask(workspace):
    setup = (
        GENERATORS
        + NO_PARTITION
        + """
def pairs():
    for i in range(rank, 48, 2):
        state, image = torch.get_rng_state(), torch.rand(())
        torch.set_rng_state(state)
        yield {'id': i + (image - torch.rand(())).abs()}
"""
    )
    assert train(workspace, "Stream(pairs)", setup=setup)[0] == [ALL] * 2


def test_a_generator_that_shuffles_and_splits_loses_no_examples(workspace):
    setup = (
        GENERATORS
        + NO_PARTITION
        + """
def DataLoader(*_):
    yield from ({'id': ids} for ids in torch.randperm(48)[rank::2].split(4))
"""
    )
    assert train(workspace, "None", setup=setup)[0] == [ALL, []]


def test_comments_and_other_harmless_edits_do_not_change_the_model(workspace):
    setup = GENERATORS + NO_PARTITION + NOISY.format(shuffle="random.sample(range(6), 6)")
    script = SCRIPT.format(setup=setup, datasets="Stream(lambda: noisy(chunks(), np.random.randn))")
    workspace.train(script, "--workers 2", run="first")
    workspace.train(script.replace("chunks():", "chunks():\n    # A comment\n    sorted([])"), "--workers 2")
    assert workspace.model("first")["weight"] == workspace.model()["weight"]


def test_an_unsplit_stream_draws_the_numbers_of_a_single_process(workspace):
    setup = GENERATORS + NOISY.format(shuffle="np.random.permutation(6)") + "np.random.seed(0)"
    stream = "Stream(lambda: ({'id': i + np.random.rand()} for i in chunks()))"
    epochs, _ = train(workspace, stream, setup=setup)
    workspace.run(*workspace.write(SCRIPT.format(setup=setup, datasets=stream)))
    assert epochs == [sorted(epoch) for epoch in workspace.json("seen-0.json")]


KILLED = """
import os, signal
seeded, log = random.Random(3), open(f"ids-{rank}", "a", buffering=1)
def record(module, inputs):
    print(epoch, *inputs[0].square().round().int().flatten().tolist(), file=log)
    if rank and len(seen) == 2 and len(seen[1]) == 16 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
torch.nn.modules.module.register_module_forward_pre_hook(record)
"""


@pytest.mark.first(1)
@pytest.mark.ci
@pytest.mark.parametrize(
    ("generator", "setup", "mode"),
    [
        ("seeded", "", "sync"),
        pytest.param("seeded", "", "async", marks=pytest.mark.slow),
        pytest.param("random", PROCESSES, "sync", id="processes"),
    ],
)
def test_a_resumed_epoch_repeats_its_order_or_warns(workspace, generator, setup, mode):
    stream = f"Stream(lambda: ({{'id': i}} for i in {generator}.sample(range(48), 48)))"
    script = SCRIPT.format(setup=GENERATORS + KILLED + setup, datasets=stream)
    flags = f"--workers 2 --mode {mode} --checkpoint-every 4steps --restarts 2"
    errors = workspace.train(script, flags).stderr
    assert ("begins with another batch" in errors) == bool(setup) and "then differ" not in errors
    assert len(workspace.json("seen-1.json")[-1]) < 24, "the worker has resumed in mid-epoch"
    lines = "".join(path.read_text() for path in workspace.path.glob("ids-*")).splitlines()
    trained = {int(number) for line in lines if line.startswith("1 ") for number in line.split()[1:]}
    assert setup or trained == set(ALL)


@pytest.mark.ci
@pytest.mark.parametrize("is_upgraded", [False, True])
def test_a_split_stream_that_an_earlier_version_has_begun_reports_its_new_order(workspace, is_upgraded):
    earlier = """
if os.path.exists("killed"):
    open("run/worker-1.stream-0.json", "w").write('{"is_common": false, "is_identical": false}')
"""
    stream = "Stream(lambda: ({'id': i} for i in random.sample(range(48), 48)[rank::2]))"
    script = SCRIPT.format(setup=GENERATORS + NO_PARTITION + KILLED + earlier * is_upgraded, datasets=stream)
    errors = workspace.train(script, "--workers 2 --mode async --restarts 2").stderr
    assert ("[resumed-order]" in errors) == is_upgraded


@pytest.mark.ci
@pytest.mark.parametrize(
    "order", [pytest.param("range(48)", marks=pytest.mark.slow), "random.sample(range(48), 48)"]
)
def test_persistent_processes_that_restart_report_only_an_order_that_can_change(workspace, order):
    stream = f"Stream(lambda: ({{'id': i}} for i in {order}[rank::2]))"
    script = SCRIPT.format(setup=GENERATORS + NO_PARTITION + KILLED + PROCESSES, datasets=stream)
    errors = workspace.train(script, "--workers 2 --mode async --restarts 2").stderr
    assert ("[resumed-order]" in errors) == ("random" in order)


def test_a_stream_draws_new_numbers_in_each_epoch_although_the_model_draws_too(workspace):
    setup = "torch.nn.modules.module.register_module_forward_hook(lambda *call: call[2] * torch.rand(()))"
    draws = "np.random.randint(10**6, size=48)", "torch.randint(10**6, [48])"
    datasets = ", ".join(f"Stream(lambda: ({{'id': i}} for i in {draw}))" for draw in draws)
    epochs, _ = train(workspace, datasets, setup=setup)
    assert len(set(sum(epochs, []))) == 4 * 48


@pytest.mark.parametrize("flags", ["", pytest.param("--mode async", marks=pytest.mark.slow)])
def test_a_common_stream_is_partitioned_without_a_warning(workspace, flags):
    epochs, errors = train(workspace, "Stream(lambda: ({'id': i} for i in np.random.permutation(48)))", flags)
    assert epochs == [ALL] * 2 and "warning" not in errors


def test_split_streams_whose_labels_coincide_lose_nothing(workspace):
    examples = "({'id': i, 'label': i // 6} for i in np.random.permutation(range(rank, 48, 2)))"
    epochs, errors = train(workspace, f"Stream(lambda: {examples})")
    assert epochs == [ALL] * 2 and "read different streams" in errors


def test_a_stream_with_unseeded_augmentations_is_partitioned(workspace):
    stream = "Stream(lambda: ({{'id': i, 'x': {}.random(3)}} for i in range(48)))"
    datasets = ", ".join(map(stream.format, ["np.random", "default_rng()", "at_module_level"]))
    epochs, errors = train(workspace, datasets, setup=GENERATORS)
    assert epochs == [ALL] * 6 and "warning" not in errors


@pytest.mark.ci
@pytest.mark.parametrize("ids", ["[*range(8), *range(8 + rank, 48, 2)]", "range(40 if rank else 48)"])
@pytest.mark.parametrize("flags", ["", pytest.param("--mode fedavg", marks=pytest.mark.slow)])
def test_streams_that_only_begin_alike_fail(workspace, ids, flags):
    script = SCRIPT.format(setup="", datasets=f"Stream(lambda: ({{'id': i}} for i in {ids}))")
    assert "begin alike but then differ" in workspace.train(script, f"--workers 2 {flags}", code=5).stderr


def test_two_states_of_numpy_alternate_without_affecting_each_other():
    from windlass.torch._data._alternate import AlternateState

    np.random.seed(1)
    oracles, rng = [np.random.RandomState(1), np.random.RandomState(2)], random.Random(0)
    alternate = AlternateState({"numpy": oracles[1].get_state()})
    for oracle in oracles * 1000:
        # NumPy draws normal numbers in pairs, and holds the second one back.
        for name in rng.choices(["rand", "randn"], k=rng.randrange(3)):
            assert getattr(np.random, name)() == getattr(oracle, name)()
        alternate.swap()


@dataclasses.dataclass(slots=True)
class Holder:
    content: object


def kinds_of_batches(ids):
    import torch

    tensor, names = torch.tensor(ids), [str(number) for number in ids]
    others = [list(map(kind, names)) for kind in (str, str.encode, Path, Holder)]
    others += [tensor + 10**9, tensor.double() + 10**9, [number + 10**9 for number in ids]]
    return [
        tensor,
        tensor.to_sparse(),
        Holder(tensor),
        Holder({"x": tensor}),
        (tuple(names), tensor),
        *others,
    ]


def test_batches_of_any_type_are_told_apart_and_counted():
    from windlass._runtime._fingerprint import are_equal, of_batch
    from windlass.torch._steps import examples_in

    for batch, same, other in zip(*map(kinds_of_batches, [[1, 2, 3], [1, 2, 3], [1, 2, 4]]), strict=True):
        assert are_equal(of_batch(batch), of_batch(same)), batch
        assert not are_equal(of_batch(batch), of_batch(other)), batch
        assert examples_in(batch, 4) == 3, batch


def test_a_batch_whose_rows_are_not_examples_counts_as_many_as_it_has():
    import torch

    from windlass.torch._steps import examples_in

    time_first = [(torch.ones(steps, size, 2), torch.ones(size)) for steps in (3, 9) for size in (4, 2)]
    assert [examples_in(batch, 4) for batch in time_first] == [4, 2, 4, 2]
    assert examples_in(torch.ones(9, 4, 2), 4) == examples_in(torch.ones(30, 2), 4) == 4
    assert examples_in((torch.ones(3, 4), torch.ones(3), torch.ones(4)), 4) == 3


@pytest.mark.ci
@requires("datasets")
@pytest.mark.parametrize("flags", ["", pytest.param("--mode async", marks=pytest.mark.slow)])
def test_the_streams_of_hugging_face_yield_each_example_once(workspace, flags):
    setup = (
        "import datasets\nfrom datasets.distributed import split_dataset_by_node as split\n"
        "stream = datasets.Dataset.from_dict({'id': range(48)}).to_iterable_dataset(num_shards=4)"
    )
    datasets = "stream.shuffle(), split(stream, rank, 2), split(stream.shuffle(), rank, 2)"
    epochs, errors = train(workspace, datasets, flags, setup)
    assert epochs == [ALL] * 6 and "warning" not in errors


@pytest.mark.parametrize("flags", ["", pytest.param("--mode async", marks=pytest.mark.slow)])
def test_two_swapped_examples_in_the_middle_of_a_stream_are_noticed(workspace, flags):
    setup = "order = list(range(48))\nif rank: order[27], order[28] = 28, 27"
    _, errors = train(workspace, "Stream(lambda: ({'id': i} for i in order))", flags, setup)
    assert "some batches in the stream of worker 1 differ" in errors
