"""NumPy scripts under `windlass train` and `windlass join`, and without a launcher."""

import importlib.metadata
import re
import shlex
import signal
import time
from pathlib import Path

import numpy as np
import pytest
from workspace import TIMEOUT

import windlass

# Least squares, with a different number of steps on each rank.
LEAST_SQUARES = """
import os, pathlib, signal, sys, time, numpy as np, windlass
x = np.random.default_rng(0).normal(size=(600, 4))
x, y = windlass.shard(x, x @ np.arange(4.0))
run = windlass.join({named}, evaluate={evaluate})
w, b = run.arrays()
{before}
for step in range({steps}[windlass.rank()]):
    {each_step}
    i = np.random.default_rng(step).integers(0, len(x), 16)
    error = x[i] @ w + b - y[i]
    w, b = run.share([w - 0.1 * x[i].T @ error / 16, b - 0.1 * error.mean()], examples=16)
w, b = run.finish()
print("result", w.tobytes().hex(), float(abs(w - np.arange(4.0)).max()))
"""
ACCURACY = "1 - abs(a[0] - np.arange(4.0)).max() / 3"
MISMATCHED = '{"w": np.zeros(4), "b" if windlass.rank() else "c": np.zeros(())}'
MISMATCH_ERROR = r"c of shape \[\].* this worker.* b of shape \[\]"

# Adds 1 in each of seven steps. Each worker has different initial parameters.
COUNTING = """
import sys, numpy as np, windlass
w = np.full(2, 100.0 * windlass.rank())
run = windlass.join({"w": w})
for step in range(7):
    (w,) = run.share([w + 1], examples=1)
"""


def least_squares(**parts):
    defaults = {"named": '{"w": np.zeros(4), "b": np.zeros(())}', "steps": [60, 20, 40], "evaluate": None}
    return LEAST_SQUARES.format(**{**defaults, "before": "", "each_step": "", **parts})


def result(workspace, worker, run="run"):
    """Returns a worker's final weights in hexadecimal, and their distance from the solution."""
    weights, error = re.search(r"^result (\S+) (\S+)$", workspace.log(worker, run), re.MULTILINE).groups()
    return weights, float(error)


@pytest.mark.first(1)
@pytest.mark.parametrize(
    "mode",
    [
        "sync",
        "async",
        pytest.param("ssp", marks=pytest.mark.slow),
        "softsync",
        pytest.param("batchsync", marks=pytest.mark.slow),
    ],
)
def test_workers_with_unequal_step_counts_get_the_same_result(workspace, mode):
    # Long enough for batchsync, which drops stale updates.
    workspace.train(least_squares(steps=[180, 60, 120]), f"--workers 3 --mode {mode}")
    assert result(workspace, 0) == result(workspace, 1) == result(workspace, 2)
    assert result(workspace, 0)[1] < 0.5


def test_sync_is_bitwise_reproducible(workspace):
    for run in "first", "second":
        workspace.train(least_squares(), "--workers 2", run=run)
    assert result(workspace, 0, "first") == result(workspace, 0, "second")
    first, second = ((workspace.path / run / "model.safetensors").read_bytes() for run in ("first", "second"))
    assert first == second


def test_an_exception_ends_the_run_without_waiting_for_timeouts(workspace):
    fail = "if windlass.rank() == 1 and step == 5: raise ValueError(f'failed at {time.time()}')"
    done = workspace.train(
        least_squares(each_step=fail), "--workers 2 --lease 120 --rejoin-timeout 120", code=5
    )
    assert time.time() - float(re.search(r"ValueError: failed at ([\d.]+)", done.stderr)[1]) < 30


def test_the_parameters_of_the_run_replace_those_of_the_script(workspace):
    workspace.train(COUNTING, "--workers 2 --sync-every 5 --optimizer sgd --lr 1", run="first")
    # In the last round, worker 0 takes two steps. Worker 1 takes one, because its first was discarded.
    assert workspace.model("first")["w"][0] == pytest.approx(5 + 5 / 3)
    workspace.train(COUNTING, "--workers 1 --init-from first --step-time const:100ms")
    assert workspace.model()["w"][0] == pytest.approx(5 + 5 / 3 + 6)
    assert workspace.summary()["training_s"] > 0.4


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("    if windlass.rank(): sys.exit(1)", r"sys\.exit\(1\)"),
        ("    if windlass.rank(): raise SystemExit(1)", "worker 1 .*code 1"),
        ("windlass.join({'w': w})", "can join a run only once, until .*\nhint: "),
    ],
    ids=["sys.exit", "SystemExit", "second join"],
)
def test_an_exit_code_or_a_second_join_fails_the_run(workspace, line, message):
    assert re.search(message, workspace.train(COUNTING + line, "--workers 2", code=5).stderr)


def test_a_separate_process_evaluates(workspace):
    evaluate = f"lambda a: {{'accuracy': {ACCURACY}, 'norm': 1}}"
    script = least_squares(evaluate=evaluate, each_step="windlass.log(step=step)")
    workspace.train(script, "--workers 2 --evaluate-every 160")
    summary = workspace.summary()
    assert summary["evaluations"][0]["accuracy"] == 0
    assert summary["test_accuracy"] > 0.9
    assert len(summary["evaluations"]) > 4
    assert summary["evaluations"][-1]["metrics"] == {"norm": 1}
    assert '"metrics":{"step":19.0}' in (workspace.path / "run/events.jsonl").read_text()


def test_training_continues_if_the_evaluator_fails(workspace):
    done = workspace.train(least_squares(evaluate="lambda a: undefined"), "--workers 2")
    assert "name 'undefined' is not defined" in done.stderr


@pytest.mark.slow
def test_timed_local_steps_do_not_wait_for_a_dead_worker(workspace):
    # Worker 1 is slower, gets killed, and stays away until worker 0 has completed two more rounds.
    script = """
    import os, pathlib, signal, time, numpy as np, windlass
    killed, progressed, done = map(pathlib.Path, ["killed", "progressed", "done"])
    is_slow, is_restarted = windlass.rank() == 1, killed.exists()
    while is_restarted and not progressed.exists():
        time.sleep(0.05)
    run = windlass.join({"w": np.zeros(1000)})
    (w,), first = run.arrays(), run.step
    while not done.exists():
        time.sleep(0.2 if is_slow else 0.05)
        if is_slow and not is_restarted and run.step >= 2:
            killed.write_text(str(run.step))
            os.kill(os.getpid(), signal.SIGKILL)
        if not is_slow and killed.exists() and run.step >= int(killed.read_text() or run.step) + 2:
            progressed.touch()
        if is_restarted and run.step >= first + 2:
            done.touch()
        (w,) = run.share([w + 0.001], examples=8)
    run.finish([w])
    """
    # With this lease, waiting for the dead worker would make the test time out.
    workspace.train(script, f"--workers 2 --mode diloco --sync-every 1s --lease {TIMEOUT}")
    assert len({push["incarnation"] for push in workspace.events("applied") if push["worker"] == 1}) > 1


def test_with_fixed_membership_async_waits_for_a_killed_worker(workspace):
    script = """
    import os, numpy as np, windlass
    is_restarted = windlass.rank() == 1 and os.path.exists("killed")
    run = windlass.join({"w": np.zeros(2)})
    while not os.path.exists("done"):
        run.share([run.arrays()[0] + 1], examples=1)
        if is_restarted:
            open("done", "w")
        elif windlass.rank() == 1:
            open("killed", "w")
            os.kill(os.getpid(), 9)
    run.finish()
    """
    workspace.train(script, "--workers 2 --servers 1 --mode async --restarts 1")
    changes = [event for event in workspace.events("membership") if event["worker"] == 1]
    (lost,) = (event["at_us"] for event in changes if event["what"].startswith("dead"))
    (back,) = (event["at_us"] for event in changes if event["what"] == "joined as incarnation 2")
    # A few pushes can overtake the command to wait.
    assert sum(lost < push["at_us"] < back for push in workspace.events("applied")) < 20


def test_an_elastic_run_may_finish_before_a_killed_worker_returns(workspace):
    script = """
    import os, time, numpy as np, windlass
    while windlass.rank() == 1 and os.path.exists("killed") and not os.path.exists("run/model.safetensors"):
        time.sleep(0.05)
    run = windlass.join({"w": np.zeros(2)})
    for step in range(4):
        if (windlass.rank(), step) == (1, 2):
            open("killed", "w")
            os.kill(os.getpid(), 9)
        run.share([run.arrays()[0] + 1], examples=1)
    """
    done = workspace.train(script, "--workers 2 --membership elastic --connect-timeout 3")
    assert "the run finished before worker 1 had restarted" in done.stderr
    assert workspace.model()["w"].tolist() == [4, 4]


@pytest.mark.slow
def test_an_elastic_run_may_finish_while_a_restarted_worker_is_silent(workspace):
    script = """
    import os, signal, subprocess, time, numpy as np, windlass
    run = windlass.join({"w": np.zeros(2)})
    if windlass.rank() == 1 and os.path.exists("killed"):
        wait = "until grep -qs done run/last-status.json; do sleep 0.1; done"
        subprocess.Popen(["sh", "-c", f"{wait}; sleep 1; kill -9 {os.getpid()}"])
        open("stopped", "w")
        os.kill(os.getpid(), signal.SIGSTOP)
    elif windlass.rank() == 1:
        open("killed", "w")
        os.kill(os.getpid(), signal.SIGKILL)
    while not os.path.exists("stopped"):
        run.share([run.arrays()[0] + 1], examples=1)
        time.sleep(0.1)
    """
    done = workspace.train(script, "--workers 2 --membership elastic")
    assert "[absent-worker]" in done.stderr


@pytest.mark.parametrize("codec", ["int8", "topk:5%"])
def test_the_final_parameters_are_exact_with_a_lossy_codec(workspace, codec):
    workspace.train(least_squares(), f"--workers 2 --pull-codec {codec}")
    assert result(workspace, 1)[0] == workspace.model()["w"].astype(float).tobytes().hex()


def test_compare_runs_each_mode_and_a_single_worker(workspace):
    script = workspace.write(least_squares(evaluate=f"lambda a: {ACCURACY}"))
    workspace.run("windlass", "compare", *"--modes sync,async --workers 2 --target 0.5 --".split(), *script)
    modes = workspace.json("runs/compare-script/report.json")["modes"]
    assert [mode["name"] for mode in modes[:2]] == ["sync", "async"]
    assert [mode["runs"][0]["at_target"] is not None for mode in modes] == [True] * 3
    assert (workspace.path / "runs/compare-script/report.html").exists()


def test_a_killed_script_is_restarted(workspace):
    kill = (
        "if windlass.rank() == 1 and step == 5 and not os.path.exists('killed'): "
        "pathlib.Path('killed').touch(); os.kill(os.getpid(), signal.SIGKILL)"
    )
    done = workspace.train(least_squares(each_step=kill), "--workers 2 --restarts 2")
    assert re.search("worker 1 .*SIGKILL.*restart", done.stderr)
    assert result(workspace, 0) == result(workspace, 1)


def test_workers_with_different_variables_are_rejected(workspace):
    done = workspace.train(least_squares(named=MISMATCHED), "--workers 2", code=5)
    assert re.search(MISMATCH_ERROR, done.stderr)


def test_a_script_that_exits_before_joining_is_reported(workspace):
    assert "windlass.join" in workspace.train("print('done')", code=5).stderr
    assert "code 3" in workspace.train("import sys; sys.exit(3)", run="other", code=5).stderr


def test_flags_that_conflict_with_the_script_are_rejected(workspace):
    stderr = workspace.train(least_squares(), "--lr 0.1", code=2).stderr
    assert "--lr" in stderr and "script" in stderr


@pytest.mark.ci
def test_a_script_can_keep_running_after_training(workspace):
    late = "time.sleep(7); print('late', flush=True); sys.exit(windlass.rank())"
    done = workspace.train(least_squares() + late, "--workers 2", code=5)
    assert "late" in done.stdout
    assert re.search("worker 1 .*code 1 after", done.stderr)


def test_a_forked_process_cannot_use_the_run(workspace):
    fork = """
child = os.fork()
if not child:
    try: run.share([w, b], examples=1)
    except windlass.Refused as error: print(error, flush=True); os._exit(7)
    os._exit(0)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
"""
    assert "forked" in workspace.train(least_squares(before=fork), "--workers 2").stdout


def test_join_trains_one_script_on_several_nodes(workspace):
    for node in workspace.join(least_squares()):
        node.finish()
    assert result(workspace, 0) == result(workspace, 1)
    first, second = (node.finish() for node in workspace.join(least_squares()))
    assert "complete" in first.stdout
    assert "result" not in first.stdout
    assert second.stdout + second.stderr == ""


def test_waiting_for_another_script_to_end_is_not_training_time(workspace):
    workspace.train(least_squares(steps=[5, 5]) + "time.sleep(2 * windlass.rank())", "--workers 2")
    assert workspace.json("run/summary.json")["time_shares"]["wait"] <= 1


SLOW_EPILOGUE = """
import sys, time, numpy as np, windlass
windlass.train_clients(lambda parameters, _: (parameters, 1, {}), [np.zeros(1)], clients=3, rounds=1)
time.sleep(8 * bool(windlass.rank()))
print("predictions saved")
sys.exit(windlass.rank() == 2)
"""


@pytest.mark.slow
def test_join_waits_for_a_script_that_outlasts_the_run_and_reports_its_failure(workspace):
    first, second, third = workspace.join(SLOW_EPILOGUE, "--mode fedavg", nodes=3)
    first.finish(), second.finish()
    assert "predictions saved" in workspace.log(1)
    assert "worker 2 exited with code 1" in third.finish(5).stderr


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ({"each_step": "assert step < 5 or not windlass.rank(), 'bad batch'"}, "AssertionError: bad batch"),
        ({"named": MISMATCHED}, MISMATCH_ERROR),
    ],
    ids=["exception", "mismatch"],
)
def test_a_failure_on_one_node_ends_the_run_on_all(workspace, parts, message):
    nodes = workspace.join(least_squares(**parts))
    assert 0 not in [node.finish(code=None).returncode for node in nodes]
    assert re.search(message, "".join(node.output for node in nodes))


def test_a_notebook_cell_runs_as_a_script(workspace, monkeypatch, capsys):
    magics = {}

    class Shell:
        def register_magic_function(self, function, magic_kind, magic_name):
            magics[magic_kind, magic_name] = function

    windlass.load_ipython_extension(Shell())
    monkeypatch.chdir(workspace.path)
    magics["cell", "windlass"]("--workers 2 --run-dir 'a run'", least_squares())
    assert "result" in capsys.readouterr().out
    # The printed command that repeats the run refers to a script that still exists.
    magics["cell", "windlass"]("--workers 2", least_squares())
    output = capsys.readouterr().out
    assert Path(re.search(r"\S+/cell\.py", output)[0]).read_text() == least_squares()
    assert (workspace.path / "a run/model.safetensors").exists()
    with pytest.raises(windlass.WindlassError, match="code 5"):
        magics["cell", "windlass"]("", "raise ValueError('bad cell')")
    assert "ValueError: bad cell" in capsys.readouterr().out


def test_an_interrupted_run_resumes_with_the_printed_command(workspace):
    script = workspace.write(
        least_squares(steps=[3000, 3000], each_step="time.sleep(0.1); print('step', step)")
    )
    launcher = workspace.start("windlass", "train", "--workers", 2, "--run-dir", "run", "--", *script)
    launcher.until(lambda: "step 5\n" in launcher.output)
    launcher.send_signal(signal.SIGINT)
    stderr = launcher.finish(130).stderr
    assert "Traceback" not in stderr
    workspace.write(least_squares(before="print('resumed at', run.step)"))
    done = workspace.run(*shlex.split(re.search("windlass train --resume.*", stderr)[0].rstrip("`")))
    assert int(re.search(r"resumed at (\d+)", done.stdout)[1]) >= 5


def test_without_the_launcher_arrays_pass_through():
    run = windlass.join({"a": np.zeros((2, 3)), "b": np.float32(1)})
    assert windlass.is_alone()
    assert (windlass.rank(), windlass.world_size(), windlass.size()) == (0, 1, 1)
    a, b = run.share([np.ones((2, 3)), 2], examples=1)
    assert (a.shape, float(b)) == ((2, 3), 2.0)
    assert windlass.shard(a) is a


def test_without_the_launcher_clients_are_weighted_by_examples():
    def fit(parameters, config):
        return [parameters[0] + config["client"]], [1, 3][config["client"]], {}

    (value,) = windlass.train_clients(fit, [np.zeros(2)], clients=2, rounds=4)
    np.testing.assert_allclose(value, 4 * 0.75)


def test_shard_rejects_arrays_of_different_lengths():
    with pytest.raises(windlass.Refused, match="different lengths: 3, 4\nhint: "):
        windlass.shard(np.zeros(3), np.zeros(4))


def test_push_takes_the_learning_rate_under_either_name(workspace):
    script = """
    import numpy as np, windlass
    run = windlass.join({"w": np.zeros(1)}, optimizer="sgd")
    run.push([[-1]], examples=1, lr=1)
    run.push([[-1]], examples=1, rate=10)
    run.push([[-1]], 1, 100)
    print("workers", windlass.world_size(), windlass.size())
    """
    assert "workers 2 2" in workspace.train(script, "--workers 2").stdout
    assert workspace.model()["w"] == 111


@pytest.mark.parametrize(("names", "message"), [(["lr", "rate"], "both"), ([], "requires a learning rate")])
def test_push_requires_exactly_one_learning_rate(names, message):
    with pytest.raises(TypeError, match=message):
        windlass.join({"w": np.zeros(1)}).push([[1]], examples=1, **dict.fromkeys(names, 0.1))


def test_the_version_is_that_of_the_distribution_and_the_launcher(workspace):
    assert windlass.__version__ == importlib.metadata.version("windlass-ps")
    assert windlass.__version__ in workspace.run("windlass", "--version").stdout.split()
