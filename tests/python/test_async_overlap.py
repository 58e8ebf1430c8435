"""`--overlap` and `--in-flight 2` hide the exchange of an asynchronous mode, without edits to the script."""

import numpy as np
import pytest
from workspace import requires

pytestmark = requires("torch")

# Alone, the script can imitate gradients that arrive one step late.
SCRIPT = """
import copy, sys, torch, windlass, windlass.torch
from torch import nn
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(600, 500), nn.Tanh(), nn.Linear(500, 2))
batches, optimizer = torch.randn(8, 4, 600), torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
windlass.torch.join(model, optimizer, share="{share}")
is_delayed, latest = "delayed" in sys.argv, copy.deepcopy(model.state_dict())
for step in windlass.steps(8):
    optimizer.zero_grad(set_to_none=False)
    (loss := model(batches[step]).square().mean()).backward()
    {before_step}
    if is_delayed:
        model.load_state_dict(latest)
    optimizer.step()
    if is_delayed and step < 7:
        previous, latest = latest, copy.deepcopy(model.state_dict())
        model.load_state_dict(previous)
    windlass.log(val_loss=loss.item())
{after_training}
windlass.torch.finish(model)
if windlass.is_alone():
    model[0].weight.detach().numpy().tofile("expected")
"""
CLIP = "nn.utils.clip_grad_norm_(model.parameters(), 0.1)"
ONE_WORKER = "--workers 1 --mode async"


def script(share="auto", before_step="", after_training=""):
    return SCRIPT.format(share=share, before_step=before_step, after_training=after_training)


def assert_matches_one_process(workspace, source, *arguments):
    workspace.run(*workspace.write(source), *arguments)
    expected = np.fromfile(workspace.path / "expected", np.float32)
    np.testing.assert_allclose(workspace.model()["0.weight"].ravel(), expected, atol=1e-6, rtol=0)


def has_overlapped(workspace):
    return '"overlaps":true' in (workspace.path / "run/events.jsonl").read_text()


def test_overlap_does_not_change_the_model(workspace):
    workspace.train(script(), f"{ONE_WORKER} --overlap")
    assert has_overlapped(workspace)
    assert_matches_one_process(workspace, script())


@pytest.mark.ci
@pytest.mark.parametrize(
    ("source", "problem"),
    [
        (script(before_step=CLIP), "was modified after backward()"),
        (script("updates"), "is not possible"),
        (script(before_step="windlass.mean(1.0)"), "windlass.mean() was called"),
    ],
    ids=["clipping", "updates", "mean"],
)
def test_a_script_that_cannot_overlap_is_told_the_alternative(workspace, source, problem):
    done = workspace.train(source, f"{ONE_WORKER} --overlap", code=None)
    assert done.returncode and problem in done.stderr and "`--in-flight 2`" in done.stderr
    assert "--resume run --overlap" not in done.stderr


@pytest.mark.first(1)
@pytest.mark.parametrize("omitted", ["", pytest.param("windlass.torch.finish(model)", marks=pytest.mark.ci)])
def test_two_gradients_in_flight_are_sgd_with_a_delay_of_one_step(workspace, omitted):
    done = workspace.train(script("gradients", CLIP).replace(omitted, ""), f"{ONE_WORKER} --in-flight 2")
    assert "lack the last updates" not in done.stderr
    assert has_overlapped(workspace) and workspace.summary()["staleness_mean"] == 7 / 8
    assert [event["step"] for event in workspace.events("metrics")] == list(range(1, 9))
    assert_matches_one_process(workspace, script(before_step=CLIP), "delayed")


@pytest.mark.first(1)
@pytest.mark.parametrize("flags", ["", pytest.param("--sync-every 2", marks=pytest.mark.ci)])
def test_updates_in_flight_discount_no_step_and_no_final_edit(workspace, flags):
    source = script("updates", CLIP, after_training="model[0].weight.data[0] = 7")
    workspace.train(source, f"{ONE_WORKER} --in-flight 2 {flags}")
    assert has_overlapped(workspace)
    assert_matches_one_process(workspace, source)


COUNTER = """
import os, signal, time, numpy as np, windlass
rank = windlass.rank()
run = windlass.join({{"w": np.zeros(2, np.float32)}}, {options})
for step in windlass.steps(30):
    (w,), own = run.arrays(), np.eye(2, dtype=np.float32)[rank]
    assert w[1 - rank] >= step - 2, "the parameters are within the staleness bound"
    time.sleep(0.02 * rank)
    {step}
    if (rank, step) == (1, 15) and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
run.finish()
"""


@pytest.mark.first(1)
@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "step"), [("optimizer='sgd'", "run.push([-own], 1, lr=1)"), ("", "run.share([w + own], 1)")]
)
def test_pushes_in_flight_respect_the_bound_and_count_once_across_a_restart(workspace, options, step):
    flags = "--workers 2 --servers 1 --mode ssp --staleness 2 --in-flight 2 --staleness-scaling none"
    workspace.train(COUNTER.format(options=options, step=step), flags)
    assert workspace.model()["w"].tolist() == [30, 30]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("share", "before_step", "overlaps", "is_repeated"),
    [
        ("gradients", "", True, False),
        pytest.param("gradients", CLIP.replace("0.1", "1e9"), False, False, marks=pytest.mark.slow),
        pytest.param("gradients", f"if step == 5: {CLIP}", False, True, marks=pytest.mark.slow),
        pytest.param("auto", "", False, False, marks=pytest.mark.slow),
    ],
    ids=["plain", "clipping", "late-clipping", "own-optimizer"],
)
def test_compare_overlaps_where_the_script_allows_it(workspace, share, before_step, overlaps, is_repeated):
    flags = "--modes async --workers 1 --no-baselines --metric val_loss:min --out out".split()
    done = workspace.run("windlass", "compare", *flags, "--", *workspace.write(script(share, before_step)))
    ((run,),) = (row["runs"] for row in workspace.json("out/report.json")["modes"])
    assert (run["overlaps"], "repeating the run without overlap" in done.stderr) == (overlaps, is_repeated)
    assert "Traceback" not in done.stderr
