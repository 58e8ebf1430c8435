"""An unedited script splits its data, follows its schedule, skips batches and stops as one process does."""

import textwrap

import numpy as np
import pytest
from test_unedited import PREFETCHERS, launch, results, write
from workspace import requires

pytestmark = [pytest.mark.ci, requires("torch")]
slow = pytest.mark.slow
MODES = ["sync", "async", "fedavg"]


def on_workers(workspace, source, mode="sync", workers=2):
    """Returns the results of each worker, in a run that has shown no warning."""
    done = launch(workspace, source, f"--workers {workers} --mode {mode}")
    assert "warning" not in done.stderr
    return [results(workspace.log(worker)) for worker in range(workers)]


def alone(workspace, source, batch=8):
    return results(workspace.run(*write(workspace, source), env={"BATCH": str(batch)}).stdout)


SPLITS = """
import random, numpy as np
kept, seeded = np.random.default_rng(), torch.Generator().manual_seed(1)
for fold in range(2):
    orders = [np.random.default_rng(), np.random.RandomState(), kept, np.random]
    orders = [order.permutation(100).tolist() for order in orders] + [random.Random().sample(range(100), 100)]
    orders += [random_split(data, [50, 50], it)[0].indices for it in (seeded, torch.default_generator)]
    model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    loader, draws = DataLoader(Subset(data, orders[-1]), 8, shuffle=True, generator=seeded), []
    for epoch in range(2):
        for batch in loader:
            step(*batch)
        for batch in loader:
            step(*batch)
            draws += [kept.random(), random.random(), float(torch.rand(()))]
    next(iter(loader))
    result([orders, draws])
"""


@pytest.mark.first(1)
@pytest.mark.parametrize("mode", ["sync", "async", pytest.param("fedavg", marks=slow)])
def test_the_workers_split_alike_for_each_model_and_draw_their_own_numbers_for_its_steps(workspace, mode):
    first, second = on_workers(workspace, SPLITS, mode)
    assert [orders for orders, _ in first] == [orders for orders, _ in second]
    assert len({tuple(order) for orders, _ in first for order in orders}) == 2 * 7
    assert not {draw for _, draws in first for draw in draws} & {d for _, draws in second for d in draws}


@slow
@pytest.mark.fresh_interpreter
def test_generators_agree_if_pytorch_is_imported_after_windlass(workspace):
    source = "import random, numpy\nresult([random.Random().random(), numpy.random.default_rng().random()])\n"
    first, second = on_workers(workspace, source + "for batch in loader: step(*batch)")
    assert first == second


def test_the_generators_of_a_site_do_not_follow_from_the_seed(study):
    source = """
    import numpy as np, windlass
    result(np.random.default_rng().random())
    for epoch in windlass.epochs(1):
        for batch in loader:
            step(*batch)
    """
    python, script = write(study.workspace, source)
    command = [python, "-m", "windlass", script]
    study.serve(f"{study.describe(*command)} --sites 2 --rounds 1")
    study.invite("oslo", "lund")
    sites = [study.join(name, "--", *command) for name in ("oslo", "lund")]
    assert len({value for site in sites for value in results(site.finish().stdout)}) == 2


def test_the_length_of_a_loader_is_the_same_from_the_first_step_on(workspace):
    source = "for batch in loader:\n    step(*batch)\n    result(len(loader))"
    assert on_workers(workspace, source) == [[7] * 7] * 2


SCHEDULES = """
from torch.optim.lr_scheduler import *
loader = DataLoader(data, 4, shuffle=True)
total = 4 * -(-len(data) // 4 // {accumulation})
optimizers = [torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.1) for _ in range(6)]
warm = [LinearLR(optimizers[3], total_iters=5), CosineAnnealingLR(optimizers[3], total - 5)]
schedulers = [
    MultiStepLR(optimizers[0], [total // 2, total * 3 // 4]),
    OneCycleLR(optimizers[1], 0.01, total),
    LambdaLR(optimizers[2], lambda step: 1 - step / total),
    SequentialLR(optimizers[3], warm, [5]),
    ExponentialLR(optimizers[4], 0.97),
]
by_epoch = StepLR(optimizers[5], 2)
for epoch in range(4):
    for index, (inputs, targets) in enumerate(loader):
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        if (index + 1) % {accumulation} == 0 or index + 1 == len(loader):
            optimizers[0].step()
            model.zero_grad()
            for scheduler in schedulers:
                scheduler.step()
        if index == 2:
            by_epoch.step()
    result([optimizer.param_groups[0]["lr"] for optimizer in optimizers])
"""


@pytest.mark.parametrize("mode", ["sync", "async", pytest.param("fedavg", marks=slow)])
def test_schedules_have_the_learning_rates_of_one_process_after_each_epoch(workspace, mode):
    source = SCHEDULES.format(accumulation=1)
    expected = alone(workspace, source)
    for found in on_workers(workspace, source, mode, workers=3):
        np.testing.assert_allclose(found, expected, atol=1e-12)


def test_schedules_do_not_overshoot_when_accumulation_rounds_the_steps_up(workspace):
    source = SCHEDULES.format(accumulation=4)
    found, expected = on_workers(workspace, source)[0][-1], alone(workspace, source)[-1]
    np.testing.assert_allclose(found[:3], expected[:3], atol=1e-12)


@pytest.mark.parametrize(
    "loop",
    [
        "for epoch in range(99):\n    for batch in loader:\n        if scheduler.last_epoch == 50: break\n",
        "endless = (b for _ in x for b in loader)\nif True:\n    for _, batch in zip(range(50), endless):\n",
    ],
    ids=["break", "generator"],
)
def test_the_schedule_of_a_script_that_counts_its_steps_is_left_alone(workspace, loop):
    source = "loader = DataLoader(data, 4, shuffle=True)\n"
    source += "scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 50)\n" + loop
    source += "        step(*batch)\n        scheduler.step()\n        result(scheduler.last_epoch)\n"
    assert on_workers(workspace, source)[0] == list(range(1, 51))


LOOPS = """
def moved(batches):
    for batch in batches:
        yield batch

def begin():
    global model, optimizer, scheduler, epoch, steps
    model, epoch, steps = torch.nn.Linear(4, 1), 0, 0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)

def train(batch):
    step(*batch)
    scheduler.step()

loader = DataLoader(data, 4, shuffle=True)
begin()
while epoch < 2:
    for batch in moved(loader):
        train(batch)
    epoch += 1
result(scheduler.last_epoch)
begin()
for epoch in itertools.count(1):
    for batch in ahead(loader, 2):
        train(batch)
    if epoch == 2:
        break
result(scheduler.last_epoch)
begin()
for epoch in range(99):
    for batch in loader:
        train(batch)
        steps += 1
    if steps >= 50:
        break
result(scheduler.last_epoch)
begin()
batches, bar = iter(loader), range(10)
for _ in bar:
    train(next(batches))
result(scheduler.last_epoch)
"""


def test_a_schedule_is_corrected_in_any_loop_that_counts_epochs_and_in_no_other(workspace):
    assert on_workers(workspace, "import itertools" + PREFETCHERS + LOOPS) == [[50, 50, 52, 10]] * 2


FOLDS = """
for fold in range(2):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    loader = DataLoader(data, 4, shuffle=True)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)
    is_dry_run, limit = False, None
    for epoch in range(2):
        for batch in loader:
            step(*batch)
            scheduler.step()
            if {condition}:
                break
        print(len(loader))
    result(scheduler.last_epoch)
"""


@pytest.mark.first(1)
@pytest.mark.parametrize(
    "condition", ["is_dry_run", "not model.weight.isfinite().all()", "limit is not None and epoch >= limit"]
)
def test_each_model_s_schedule_is_corrected_despite_a_logged_length_and_an_idle_break(workspace, condition):
    assert on_workers(workspace, FOLDS.format(condition=condition)) == [[50, 50]] * 2


def test_a_schedule_that_was_left_alone_for_nothing_is_reported(workspace):
    done = launch(workspace, FOLDS.format(condition="scheduler.last_epoch > 999"))
    assert results(done.stdout) == [26, 26] and "26 steps, where one process would take 50" in done.stderr


@slow
def test_a_corrected_schedule_survives_a_restart(workspace):
    source = """
    import windlass
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    for epoch in windlass.epochs(4):
        for index, batch in enumerate(DataLoader(data, 4, shuffle=True)):
            step(torch.nn.functional.dropout(batch[0]), batch[1])
            scheduler.step()
            if (epoch, index) == (2, 5) and sys.argv[1:] and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
                os.kill(os.getpid(), 9)
    result([scheduler.last_epoch, model.weight.tolist()])
    """
    flags = "--workers 2 --checkpoint-every 4steps"
    killed = launch(workspace, source, flags, "kill")
    assert "restarting" in killed.stderr and results(killed.stdout)[0][0] == 100
    assert results(killed.stdout) == results(launch(workspace, source, flags, run="whole").stdout)


DECISIONS = """
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.02)
scaler, best = torch.amp.GradScaler("cpu", init_scale=4, enabled={is_scaled}), float("inf")
for epoch in range(20):
    before, after = [], []
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        before.append(loss.item())
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        after.append(loss.item())
    scheduler.step(sum({decisive}) / len(loader))
    result([optimizer.param_groups[0]["lr"], after])
    if {stops} and best - sum(after) < 1e-3:
        break
    best = sum(after)
"""


@pytest.mark.first(1)
@pytest.mark.parametrize("is_scaled", [False, True])
def test_in_sync_the_loss_and_the_decisions_on_it_are_those_of_the_joined_batches(workspace, is_scaled):
    source = DECISIONS.format(is_scaled=is_scaled, decisive="after", stops=True)
    expected = [[lr, *losses] for lr, losses in alone(workspace, source, batch=24)]
    assert expected[-1][0] < 0.01 and len(expected) < 20
    for found in on_workers(workspace, source, workers=3):
        np.testing.assert_allclose([[lr, *losses] for lr, losses in found], expected, rtol=1e-4)


@pytest.mark.parametrize("mode", MODES)
def test_the_workers_lower_their_learning_rates_together_on_their_own_losses(workspace, mode):
    found = on_workers(workspace, DECISIONS.format(is_scaled=False, decisive="before", stops=False), mode)
    first, second = ([lr for lr, _ in epochs] for epochs in found)
    assert first == second and first[-1] < 0.01


@pytest.mark.first(1)
@pytest.mark.parametrize("mode", MODES[1:])
def test_the_workers_may_stop_after_different_epochs(workspace, mode):
    found = on_workers(workspace, DECISIONS.format(is_scaled=False, decisive="after", stops=True), mode)
    assert all(1 < len(epochs) < 20 for epochs in found)


# Each example has its own weight, which only a step on that example changes.
SKIPPING = """
model = torch.nn.Sequential(torch.nn.Linear(25, 1, bias=False))
torch.nn.init.zeros_(model[0].weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
rows = torch.eye(25)
rows[{bad}, 0] = float("nan")
class Stream(IterableDataset):
    def __iter__(self): return iter(rows)
loader = DataLoader({data}, 2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
for epoch in range(2):
    for index, inputs in enumerate(loader):
        loss = -model(inputs).mean()
        if {condition}:
            continue
        loss.backward()
        if (index + 1) % {accumulation} == 0 or index + 1 == 5:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
result(model[0].weight[0].tolist())
"""


def trained_rows(workspace, mode, bad=(), condition="not loss.isfinite()", data="rows", accumulation=1):
    source = SKIPPING.format(bad=list(bad), condition=condition, data=data, accumulation=accumulation)
    found = on_workers(workspace, source, mode, workers=3)
    assert found[0] == found[1] == found[2] and np.isfinite(found[0]).all()
    return set(np.flatnonzero(found[0][0]))


@pytest.mark.first(1)
@pytest.mark.parametrize(
    "bad",
    [[6], [8, 14, 20], [22], *(pytest.param(bad, marks=slow) for bad in ([24], [8, 10, 18]))],
    ids=str,
)
def test_sync_trains_on_every_batch_that_has_no_nan(workspace, bad):
    assert trained_rows(workspace, "sync", bad) == {
        row for row in range(25) if row // 2 not in np.array(bad) // 2
    }


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("condition", "rows"),
    [("len(inputs) < 2", range(24)), ("index == 2", [*range(12), *range(18, 25)]), ("index > 2", range(18))],
)
def test_sync_may_skip_batches_by_their_size_or_number(workspace, condition, rows):
    assert trained_rows(workspace, "sync", condition=condition) == set(rows)


@pytest.mark.first(2)
@pytest.mark.parametrize(("data", "accumulation"), [("rows", 2), ("Stream()", 1)])
@pytest.mark.parametrize("bad", [0, 8, pytest.param(14, marks=slow)])
def test_accumulation_and_streams_lose_at_most_the_step_of_a_skipped_batch(
    workspace, data, accumulation, bad
):
    found = trained_rows(workspace, "sync", [bad], data=data, accumulation=accumulation)
    assert bad not in found and found >= set(range(25)) - set(range(bad - 2, bad + 4)) - set(
        range(0 if bad else 8)
    )


SKIPPING_PREFETCHED = """
model = torch.nn.Linear(24, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
each_step = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
each_epoch = torch.optim.lr_scheduler.{scheduler}
loader = DataLoader(torch.eye(24), 2)
for kind in "one", "three", "object", "thread":
    for bad in [0], [10], [22], [8, 10], [4, 14, 18]:
        torch.nn.init.zeros_(model.weight)
        for inputs in kinds[kind](loader):
            if inputs[:, bad].any():
                continue
            optimizer.zero_grad()
            (-model(inputs).mean()).backward()
            optimizer.step()
            each_step.step()
        each_epoch.step({metric})
        result([bad, model.weight[0].tolist()])
"""


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("scheduler", "metric"), [("StepLR(optimizer, 2, 0.9)", ""), ("ReduceLROnPlateau(optimizer)", 1)]
)
def test_sync_loses_at_most_one_step_for_each_prefetched_batch_that_is_skipped(workspace, scheduler, metric):
    source = PREFETCHERS + SKIPPING_PREFETCHED.format(scheduler=scheduler, metric=metric)
    first, second = on_workers(workspace, source)
    assert first == second and len(first) == 20
    for bad, weights in first:
        assert not np.array(weights)[bad].any() and np.count_nonzero(weights) >= 24 - 4 * len(bad)


SKIPPING_AT_RANDOM = """
import random
model = torch.nn.Linear(48, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9999)
rows, draws = torch.eye(48), random.Random({seed})
class Stream(IterableDataset):
    def __iter__(self): return iter(rows)
loader = DataLoader({data}, 2)
kinds["generator"] = lambda loader: ahead(loader, 0)
for kind in {kinds}:
    for bad in [0], [2, 6], [46], *(draws.sample(range(48), draws.randint(0, 4)) for _ in range({draws})):
        torch.nn.init.zeros_(model.weight)
        optimizer.zero_grad()
        for index, inputs in enumerate(kinds[kind](loader)):
            if inputs[:, bad].any():
                continue
            (-model(inputs).mean()).backward()
            if is_last := (index + 1) % {accumulation} == 0:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
            if is_last or {is_by_batch}:
                scheduler.step()
        result([bad, model.weight[0].tolist()])
"""


@pytest.mark.first(2)
@pytest.mark.parametrize(
    ("data", "accumulation", "is_by_batch", "workers", "seed"),
    [("rows", 2, False, 2, 0), ("Stream()", 1, False, 2, 0), ("rows", 2, True, 3, 0)]
    + [
        pytest.param(data, accumulation, seed % 2, 2 + seed // 3, seed, marks=slow)
        for data in ("rows", "Stream()")
        for accumulation in (1, 2, 4)
        for seed in (1, 2, 3, 4)
    ],
)
def test_a_script_may_skip_any_batches_of_any_prefetcher(
    workspace, data, accumulation, is_by_batch, workers, seed
):
    kinds, draws = ["three", "one", "object", "generator", "thread"], 8 if seed else 1
    source = PREFETCHERS + SKIPPING_AT_RANDOM.format(**locals())
    first, *others = on_workers(workspace, source, workers=workers)
    assert others == [first] * (workers - 1) and len(first) == (3 + draws) * len(kinds)
    for bad, weights in first:
        lost = 2 * len(bad) * (2 * workers * accumulation)
        assert not np.array(weights)[bad].any() and np.count_nonzero(weights) >= 48 - lost


def test_a_script_with_two_backward_passes_may_skip_a_batch_of_a_stream(workspace):
    source = SKIPPING.replace("loss.backward()", "loss.backward(retain_graph=True); loss.backward()")
    source = source.format(bad=[8], condition="not loss.isfinite()", data="Stream()", accumulation=1)
    first, second = on_workers(workspace, source)
    assert first == second and set(np.flatnonzero(first[0])) == set(range(25)) - {8, 9, 10, 11}


@pytest.mark.first(1)
@pytest.mark.parametrize(("mode", "data"), [("sync", "rows"), ("sync", "Stream()"), ("async", "rows")])
def test_a_script_may_skip_many_batches_at_the_start_of_an_epoch(workspace, mode, data):
    source = SKIPPING.format(bad=[], condition="index < 9", data=data, accumulation=1)
    first, second = on_workers(workspace, source, mode)
    assert first == second and set(np.flatnonzero(first[0])) == set(range(18, 25))


def test_a_prefetcher_s_first_batches_and_its_short_last_one_may_be_skipped(workspace):
    source = """
    for kind in "object", "one", "thread", "object":
        for index, batch in enumerate(kinds[kind](loader)):
            if index >= 3 and len(batch[0]) == 8:
                step(*batch)
    next(iter(loader))
    result(model.weight.tolist())
    """
    first, second = on_workers(workspace, PREFETCHERS + textwrap.dedent(source))
    assert first == second


def test_a_script_that_trains_on_many_batches_that_it_has_collected_is_rejected(workspace):
    source = """
    held = []
    for batch in loader:
        held.append(batch)
        if len(held) == 10:
            for earlier in held:
                step(*earlier)
    """
    assert "had loaded many batches" in launch(workspace, source, code=5).stderr


@pytest.mark.parametrize("mode", [*MODES[1:], pytest.param("async --balance", marks=slow)])
def test_other_modes_may_skip_the_first_batch(workspace, mode):
    assert trained_rows(workspace, mode, [13], "not loss.isfinite() or (epoch, index) == (1, 0)") >= {1, 24}
    assert not workspace.model()["0.weight"][0, 13]


def test_a_step_of_only_fillers_leaves_the_statistics_alone(workspace):
    source = """
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(4), model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for inputs, targets in DataLoader(TensorDataset(x + 5, y), 8):
        if len(inputs) == 8:
            step(inputs, targets)
    """
    on_workers(workspace, source)
    assert (workspace.model()["0.running_mean"] > 2).all()
