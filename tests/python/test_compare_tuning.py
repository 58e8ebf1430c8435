"""Tunes a script's learning rate through `{lr}`."""

import pytest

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


def compare(workspace, flags, *command, code=0):
    flags = f"--workers 2 --no-baselines --out out {flags} --".split()
    return workspace.run("windlass", "compare", *flags, *command, code=code)


def test_the_validation_metric_chooses_and_the_answer_comes_first(workspace):
    done = compare(workspace, "--modes async --lr auto", *workspace.write(SCRIPT), "lr={lr}")
    (run,) = workspace.json("out/report.json")["modes"][0]["runs"]
    assert workspace.summary(run["directory"])["script_lr"] == 0.316
    assert run["at_end"]["accuracy"] == pytest.approx(0.65, abs=1e-3)
    assert (
        "val_accuracy" in (workspace.path / "out/report.html").read_text() and "flatters" not in done.stdout
    )
    assert done.stdout.startswith("Async ends with") and "Report: out/report.html" in done.stdout


@pytest.mark.slow
def test_tuning_on_the_reported_metric_is_disclosed(workspace):
    script = workspace.write(SCRIPT.replace("val_accuracy", "other"))
    compare(workspace, "--modes sync --lr auto --grid 0.0001,0.001,0.01", *script, "{lr}")
    report = workspace.json("out/report.json")
    assert report["modes"][0]["runs"][0]["at_end"]["accuracy"] == pytest.approx(0.9)
    assert "chosen by the same accuracy that is reported" in " ".join(report["warnings"])


@pytest.mark.parametrize(("flags", "argument"), [("--lr auto", "0.1"), ("--lr 0.1", "0.1"), ("", "{lr}")])
def test_the_flag_and_the_placeholder_need_each_other_without_an_optimizer(workspace, flags, argument):
    assert (
        "{lr}"
        in compare(workspace, f"--modes sync {flags}", *workspace.write(SCRIPT), argument, code=2).stderr
    )


@pytest.mark.slow
def test_later_searches_start_from_the_first_and_the_best_trials_are_the_reported_runs(workspace):
    script = workspace.write(SCRIPT.replace("near(0.316)", "near(0.01 * 3.16 ** windlass.world_size())"))
    command = "windlass compare --workers 2 --modes async,sync --lr auto --reuse --out out --".split()
    lines = workspace.run(*command, *script, "{lr}").stderr.splitlines()
    assert lines[0].startswith("the comparison has about 14 runs") and lines[1].endswith(" left")
    assert sum(line.startswith("run ") for line in lines) == 6 + 3 + 3
    names = ["async-0.1-1", "sync-0.1-1", "alone-0.0316-1"]
    for _ in range(2):
        modes = workspace.json("out/report.json")["modes"]
        assert [mode["runs"][0]["directory"] for mode in modes] == [f"out/runs/{name}" for name in names]
        assert workspace.run(*command, *script, "{lr}").stderr.count("(cached)") == 12


@pytest.mark.ci
@pytest.mark.parametrize(("flags", "lr"), [pytest.param("", 2, marks=pytest.mark.slow), ("--target 0.8", 3)])
def test_a_target_makes_the_search_prefer_the_fastest_learning_rate(workspace, flags, lr):
    source = """
    import sys, numpy as np, windlass
    run = windlass.join({"w": np.zeros(4)})
    for percent in {"2": [10, 50, 95], "3": [10, 85, 85]}.get(sys.argv[1], [0.99] * 3):
        run.share(run.arrays(), examples=1)
        windlass.log(val_acc=percent)
    """
    compare(workspace, f"--modes sync --lr auto --grid 1,2,3,4 {flags}", *workspace.write(source), "{lr}")
    assert workspace.json("out/report.json")["modes"][0]["rate"] == lr


def test_a_timeout_ends_the_search_and_fails_the_comparison(workspace):
    script = workspace.write(SCRIPT.replace("run.finish()", "__import__('time').sleep(600)"))
    done = compare(workspace, "--modes sync --lr auto --time-limit 1s", *script, "{lr}", code=5)
    assert done.stderr.count(": timed out after") == 1
