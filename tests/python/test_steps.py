"""Every way to run a PyTorch script counts the same steps, examples and losses."""

import pytest
import ranks

torch = pytest.importorskip("torch")

from windlass import Refused  # noqa: E402
from windlass._session import Driver, Session  # noqa: E402
from windlass.torch import _registry  # noqa: E402
from windlass.torch._steps import StepTracker  # noqa: E402

# The learning rate is 0, so the loss of every batch is exactly 4.
ACCUMULATING = """
import sys, torch, windlass.torch
model = torch.nn.Linear(64, 4, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
loader = torch.utils.data.DataLoader(torch.ones(80 if sys.argv[1] == "ddp" else 160, 64), batch_size=4)
if sys.argv[1] == "ddp":
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
elif sys.argv[1] != "automatic":
    loader = windlass.torch.join(model, optimizer, loader, share=sys.argv[1])
for index, x in enumerate(loader, 1):
    ((model(x) - 2).square().mean() / 4).backward()
    if index % 4 == 0:
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.mark.parametrize("way", ["average", "gradients", "updates", "automatic", "ddp"])
def test_the_recorded_loss_is_that_of_the_whole_step(workspace, way):
    ranks.start(workspace, "--workers 2 --servers 1", workspace.write(ACCUMULATING)[1], way).finish()
    summary = workspace.summary()
    assert (summary["train_loss"], summary["steps"], summary["examples"]) == (4, 5, 160)
    assert {event["loss"] for event in workspace.events("applied")} - {None} == {4}
    assert {event["loss"] for event in workspace.events("progress")} - {None} == {4}


@pytest.mark.parametrize("flags", ["--mode fedavg", "--mode diloco --sync-every 2 --in-flight 2"])
def test_a_push_of_local_steps_records_their_mean_loss(workspace, flags):
    source = """
    import numpy as np, windlass
    run = windlass.join({"w": np.zeros(200, np.float32)}, examples=4)
    for examples, loss in (3, 1), (1, 5), (2, 10), (2, 20):
        run.share(run.arrays(), examples=examples, loss=loss)
    """
    workspace.train(source, f"--workers 1 --servers 1 {flags}")
    assert [event["loss"] for event in workspace.events("applied")] == [2, 15]


def test_a_second_optimizer_weighs_the_batch_like_the_first_and_does_not_count_it_again(workspace):
    source = """
    import torch, windlass.torch
    model = torch.nn.ParameterDict({"a": torch.zeros(1), "b": torch.zeros(1)})
    optimizers = [torch.optim.SGD([parameter], lr=1) for parameter in model.values()]
    data = torch.tensor([[1.0, 1.0, 1.0], [5.0]][windlass.rank()])
    loader = torch.utils.data.DataLoader(data, batch_size=3)
    for x in windlass.torch.join(model, optimizers, loader, share="updates", partition=False):
        (-(model.a + model.b) * x.mean()).backward()
        for optimizer in optimizers:
            optimizer.step()
    """
    workspace.train(source, "--workers 2 --servers 1")
    assert workspace.model() == {"a": 2, "b": 2}
    assert workspace.summary()["examples"] == 4


REPEATED_BATCHES = """
import torch, windlass.torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
loader = torch.utils.data.DataLoader(torch.ones(4, 1), batch_size=3)
loader = windlass.torch.join(model, optimizer, loader, share="{share}")
for x in {batches}:
    for loss in {losses}:
        (0 * model(x).sum() + loss).backward()
        optimizer.step()
"""


def test_the_loss_of_a_second_step_has_the_weight_of_its_batch(workspace):
    source = REPEATED_BATCHES.format(share="updates", batches="loader", losses=[1, 3])
    workspace.train(source, "--workers 1 --servers 1 --mode fedavg")
    assert [event["loss"] for event in workspace.events("applied")] == [2]


@pytest.mark.parametrize("share", ["updates", "gradients"])
def test_steps_after_the_loader_has_ended_count_as_one_example(workspace, share):
    source = REPEATED_BATCHES.format(share=share, batches="list(loader)", losses=[1])
    workspace.train(source, "--workers 1 --servers 1")
    assert [(event["examples"], event["work"]) for event in workspace.events("applied")] == [(1, 1)] * 2


def play(events, counts_each_optimizer=True):
    """Returns the examples and loss of each step, and what each backward pass could report in advance.

    A number is a batch of 10 examples with that loss, `a` and `b` are optimizers that step, and `none` and
    `zero` are the two kinds of `zero_grad`.
    """
    parameter, steps, early = torch.nn.Parameter(torch.ones(1)), [], []
    optimizers = {name: _registry._record(torch.optim.SGD([parameter])) for name in "ab"}
    tracker = StepTracker(counts_each_optimizer)
    for event in events.split():
        if event.isdigit():
            tracker.on_batch(10)
            tracker.before_backward()
            early.append(tracker.loss_before_step(int(event)))
            parameter.sum().backward()
            tracker.on_backward(int(event))
        elif event == "clip":
            parameter.grad.mul_(0.5)
        elif event not in optimizers:
            optimizers["a"].zero_grad(set_to_none=event == "none")
        elif tracker.on_optimizer_step(optimizers[event]):
            steps.append((tracker.take_examples(), tracker.loss))
    return steps, early


@pytest.mark.parametrize("counts_each_optimizer", [True, False])
@pytest.mark.parametrize(
    ("events", "steps"),
    [
        pytest.param("1 2 a none 4 a", [(20, 3), (10, 4)], id="accumulation"),
        pytest.param("1 clip 2 a", [(20, 3)], id="clipping in between"),
        pytest.param("1 none 2 zero 4 a", [(30, 4)], id="discarded gradients"),
        pytest.param("1 2 a 4 b", [(20, 3), (10, 4)], id="GAN"),
        pytest.param("a a", [(1, None), (1, None)], id="no loader and no backward"),
    ],
)
def test_steps(events, steps, counts_each_optimizer):
    assert play(events, counts_each_optimizer)[0] == steps


def test_two_optimizers_take_a_step_each_or_one_together():
    assert play("1 a b 2 a b")[0] == [(10, 1), (0, 1), (10, 2), (0, 2)]
    assert play("1 a b 2 a b", False)[0] == [(10, 1), (10, 2)]
    # After the first iteration, the step ends with the last optimizer.
    assert play("1 a b 2 a", False)[0] == [(10, 1)]


@pytest.mark.parametrize(
    ("events", "early"),
    [
        pytest.param("1 a 2 a 3 a", [None, 2, 3], id="one batch per step"),
        pytest.param("1 2 a 4 a 8 16 a", [None, None, 3, 4, 4], id="uneven accumulation"),
        pytest.param("1 none 2 none 3", [None, 2, 3], id="manual updates"),
    ],
)
def test_a_backward_pass_reports_only_the_loss_of_a_whole_step(events, early):
    assert play(events)[1] == early


def test_a_rejected_driver_leaves_the_active_one_in_place():
    class Rank(Driver):
        is_rank = True

    session = Session()
    active, session.latest = session.activate(Driver), object()
    with pytest.raises(Refused, match="opens a process group after"):
        session.activate(Rank)
    assert session.driver is active


@pytest.mark.parametrize("way", ["average", "automatic", "ddp"])
def test_the_launcher_warns_once_about_an_untested_pytorch(workspace, way):
    source = f"import windlass.torch\nwindlass.torch._compat.NEWEST_TESTED = 2, 0\n{ACCUMULATING}"
    done = ranks.start(workspace, "--workers 2", workspace.write(source)[1], way).finish()
    assert done.stderr.count("has not been tested with PyTorch") == 1


def test_the_summary_of_a_short_run_has_the_mean_loss_of_its_pushes(workspace):
    source = """
    import numpy as np, windlass
    run = windlass.join({"w": np.zeros(200, np.float32)})
    for loss in 8, 3, 1:
        run.share(run.arrays(), examples=1, loss=loss)
    """
    workspace.train(source, "--workers 1 --servers 1")
    assert workspace.summary()["train_loss"] == 4
