"""Tunes a script's learning rate through `{lr}`, and compares torchrun scripts by what they log."""

import pytest
from workspace import requires

pytestmark = pytest.mark.ci

# The validation accuracy peaks at a learning rate of 0.316, and the test accuracy at 0.001.
SCRIPT = """
import sys, numpy as np, windlass
lr = float(sys.argv[1].removeprefix("lr="))
near = lambda best: 0.9 - 0.1 * abs(np.log10(lr / best))
metrics = {"accuracy": near(0.001), "val_accuracy": near(0.316)}
run = windlass.join({"w": np.zeros(4)}, evaluate=lambda _: metrics)
for step in windlass.steps(4):
    run.share([run.arrays()[0] + lr], examples=1)
run.finish()
"""
TORCHRUN = """
import torch, windlass
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(1, 5):
    optimizer.zero_grad()
    model(torch.ones(3, 2)).mean().backward()
    optimizer.step()
    windlass.log(accuracy=step / 8 / (1 + windlass.rank()))
"""


def compare(workspace, flags, *command, code=0):
    flags = f"--workers 2 --no-baselines --out out {flags} --".split()
    return workspace.run("windlass", "compare", *flags, *command, code=code)


def test_the_validation_metric_chooses_and_the_answer_comes_last(workspace):
    done = compare(workspace, "--modes async --lr auto", *workspace.write(SCRIPT), "lr={lr}")
    (run,) = workspace.json("out/report.json")["modes"][0]["runs"]
    assert workspace.summary(run["directory"])["script_lr"] == 0.316
    assert run["at_end"]["accuracy"] == pytest.approx(0.65, abs=1e-3)
    assert "val_accuracy" in done.stdout and "flatters" not in done.stdout
    screen = "\n".join(done.stdout.splitlines()[-24:])
    assert "Summary" in screen and "Report: out/report.html" in screen


def test_tuning_on_the_reported_metric_is_disclosed(workspace):
    script = workspace.write(SCRIPT.replace("val_accuracy", "other"))
    compare(workspace, "--modes sync --lr auto --grid 0.0001,0.001,0.01", *script, "{lr}")
    report = workspace.json("out/report.json")
    assert report["modes"][0]["runs"][0]["at_end"]["accuracy"] == pytest.approx(0.9)
    assert "chosen by the same accuracy that is reported" in " ".join(report["warnings"])


@pytest.mark.parametrize(("flags", "argument"), [("--lr auto", "0.1"), ("--lr 0.1", "0.1"), ("", "{lr}")])
def test_the_flag_and_the_placeholder_need_each_other(workspace, flags, argument):
    assert (
        "{lr}"
        in compare(workspace, f"--modes sync {flags}", *workspace.write(SCRIPT), argument, code=2).stderr
    )


@requires("torch")
def test_a_torchrun_script_is_compared_by_what_rank_0_logs(workspace):
    python, script = workspace.write(TORCHRUN)
    compare(workspace, "--modes sync,async", python, "-m", "windlass", script)
    modes = workspace.json("out/report.json")["modes"]
    assert [mode["runs"][0]["at_end"]["accuracy"] for mode in modes] == [0.5, 0.5]
