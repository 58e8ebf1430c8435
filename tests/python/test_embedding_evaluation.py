"""`evaluate=` in scripts with embedding tables."""

import pytest
from faults import Trial

torch = pytest.importorskip("torch")

import windlass.torch  # noqa: E402

pytestmark = pytest.mark.ci

# Each update adds exactly 1 to 20 rows of `a`, and 2 to those of `b`. No dense parameter ever changes.
SCRIPT = """
import os, pathlib, time, faults, torch, windlass, windlass.torch
from windlass.torch import Embedding, EmbeddingCollection
torch.manual_seed(0)
model = EmbeddingCollection({"a": Embedding(dim=1, init_range=0), "b": Embedding(dim=3, lr=2)})
optimizer = torch.optim.SGD(model.parameters(), lr=1)
ids = torch.arange(-10, 10) << 50

def wait_for(file):
    while not os.path.exists(file):
        time.sleep(0.05)

def evaluate(model):
    pathlib.Path("evaluating").touch()
    wait_for("run/model.safetensors")
    a, b = model({"a": ids, "b": ids}).values()
    assert model["a"](ids[:0]).shape == (0, 1)
    return {"min": a.min(), "max": a.max(), "b": b.mean(), "unseen": model["b"](torch.tensor(7)).sum()}

loader = torch.utils.data.DataLoader(range(int(os.environ["EXAMPLES"])))
loader = windlass.torch.join(model, optimizer, loader, evaluate=evaluate)
wait_for("evaluating")
for epoch in windlass.epochs(1):
    for step, _ in enumerate(loader):
        optimizer.zero_grad()
        torch.cat(list(model({"a": ids, "b": ids}).values()), 1).sum().neg().backward()
        optimizer.step()
        faults.after_step(step)
windlass.torch.finish(model)
"""


def trial_of(workspace, examples):
    """The first evaluation begins before training, and looks up its rows only after it."""
    env = {"EXAMPLES": str(examples)}
    return Trial(workspace, workspace.write(SCRIPT), "run", env)


def checked_evaluations(workspace, examples_per_update):
    """Checks the rows that each evaluation has seen, and returns its number of examples."""
    evaluations = workspace.summary()["evaluations"]
    saved = torch.nn.ModuleDict({"a": windlass.torch.Embedding(dim=1), "b": windlass.torch.Embedding(dim=3)})
    windlass.torch.load(saved, workspace.path / "run")
    for evaluation in evaluations:
        metrics, updates = evaluation["metrics"], evaluation["examples"] / examples_per_update
        assert (metrics["min"], metrics["max"], round(metrics["b"])) == (updates, updates, 2 * updates)
        assert metrics["unseen"] == pytest.approx(saved["b"](torch.tensor(7)).sum().item())
    assert evaluations[-1]["metrics"]["b"] == pytest.approx(saved.state_dict()["b.weight"].mean().item())
    return [evaluation["examples"] for evaluation in evaluations]


@pytest.mark.parametrize(
    "mode", ["sync", *(pytest.param(m, marks=pytest.mark.slow) for m in ("async", "ssp"))]
)
def test_each_evaluation_sees_the_rows_of_its_snapshot(workspace, mode):
    trial_of(workspace, 36).run(f"--workers 2 --servers 2 --mode {mode} --evaluate-every 10")
    assert checked_evaluations(workspace, 2 if mode == "sync" else 1) == [0, 10, 20, 30, 36]


@pytest.mark.slow
def test_an_evaluation_completes_although_its_snapshot_is_evicted(workspace):
    trial_of(workspace, 300).run("--workers 1 --servers 1 --mode async --evaluate-every 1")
    first, second, *_, last = checked_evaluations(workspace, 1)
    assert (first, last) == (0, 300) and second > 1


@pytest.mark.slow
def test_evaluations_continue_after_a_server_is_killed_during_one(workspace):
    flags = "--workers 2 --checkpoint-every 13steps --evaluate-every 10"
    trial_of(workspace, 76).kill_server(flags, step=18)
    assert checked_evaluations(workspace, 2)[-4:] == [50, 60, 70, 76]
