"""How `train`, `compare` and `join` report and manage runs of a script."""

import os
import re
import shlex
import sys

import pytest
from workspace import requires

pytestmark = pytest.mark.ci

# Adds STEP to its parameters 20 times, and appends a line to the file `starts` whenever it is started.
SCRIPT = """
import time, numpy as np, windlass
print(file=open("starts", "a"))
run = windlass.join({{"w": np.zeros(4)}}, examples=100, evaluate={evaluate})
(w,) = run.arrays()
for step in range(20):
    {each_step}
    (w,) = run.share([w + {step}], examples=10)
run.finish()
"""

FEDERATED = """
import os, time, numpy as np, windlass
def fit(parameters, config):
    time.sleep(0 if os.path.exists("resumed") else 2 if config["round"] > 2 else 0.1)
    return [parameters[0] + 1], 1, {}
windlass.train_clients(fit, [np.zeros(4)], clients=3, rounds=100)
"""


def script(step=0.01, evaluate="lambda arrays: arrays[0][0]", each_step=""):
    return SCRIPT.format(step=step, evaluate=evaluate, each_step=each_step)


def train_until(workspace, flags, condition):
    """Trains a script that pauses before its last step until `condition(launcher)` holds."""
    pause = "while step == 19 and not os.path.exists('continue'): time.sleep(0.05)"
    command = workspace.write(f"import os{script(each_step=pause)}")
    launcher = workspace.start(*f"windlass train --run-dir run --workers 1 {flags} --".split(), *command)
    launcher.until(lambda: condition(launcher))
    (workspace.path / "continue").touch()
    return launcher.finish()


def test_a_script_that_reports_only_a_loss_gets_no_accuracy_or_perplexity(workspace):
    # The loss is smallest halfway through, so the best model is not the final one.
    source = script(0.1, "lambda arrays: {'loss': 0.25 + abs(arrays[0][0] - 1)}", "time.sleep(0.1)")
    done = workspace.train(source, "--workers 1")
    output = done.stdout + done.stderr
    assert "perplexity" not in output
    assert "accuracy" not in output
    (best,) = [line for line in done.stdout.splitlines() if "best.safetensors" in line]
    assert "%" not in best
    assert re.search(r"loss.* 0\.25.* is not a test result", best)


def test_the_data_that_selected_the_best_model_gives_no_test_result(workspace):
    for name, rows in ("train", 40), ("test", 10), ("new", 12):
        lines = "".join(f"{n % 2},{n + rows / 100},{'xy'[n % 2]}\n" for n in range(rows))
        (workspace.path / f"{name}.csv").write_text(f"a,b,label\n{lines}")
    train = "windlass train --workers 1 --epochs 1 --data train.csv --test-data test.csv --run-dir"
    for run in "plain", "held --validation 8":
        workspace.run(*train.split(), *run.split())
        directory = workspace.path / run.split()[0]
        (directory / "best.safetensors").write_bytes((directory / "model.safetensors").read_bytes())
    for arguments, kind in [
        ("plain/best.safetensors", "selection"),
        ("plain/best.safetensors --data test.csv", "selection"),
        ("plain/best.safetensors --data new.csv", "test"),
        ("plain", "test"),
        ("held/best.safetensors", "test"),
    ]:
        command = ["windlass", "eval", *arguments.split()]
        assert set(re.findall(r"(\w+) (?:accuracy|loss)", workspace.run(*command).stdout)) == {kind}
        assert ('"selected_on_data": true' in workspace.run(*command, "--json").stdout) == (kind != "test")


def test_a_target_without_an_accuracy_gets_a_warning(workspace):
    done = workspace.train(script(evaluate="lambda arrays: {'loss': 1}"), "--workers 1 --target 0.9")
    assert "--target had no effect" in done.stderr


def test_the_resume_command_keeps_the_target(workspace):
    command = workspace.write(script(step=0, each_step="print('step', step); time.sleep(step)"))
    launcher = workspace.start(*"windlass train --workers 1 --target 0.9 --".split(), *command)
    launcher.until(lambda: "step 2\n" in launcher.output)
    launcher.terminate()
    assert re.search(r"windlass train --resume \S+ --target 0.9 -- ", launcher.finish(130).stderr)


def test_a_repeat_command_is_printed_only_if_it_works(workspace):
    assert "Repeat:" not in workspace.train(script(), "--workers 1").stdout
    done = workspace.run(*"windlass train --workers 1 --".split(), *workspace.write(script()))
    workspace.run(*shlex.split(re.search("Repeat: *(.*)", done.stdout)[1]))


def test_a_resumed_run_prints_no_repeat_command(workspace):
    # Its plan records neither the initial parameters nor the schedule that it started with.
    first = workspace.run(*"windlass train --model softmax --epochs 0.02 --run-dir run".split())
    assert "Repeat:" in first.stdout
    assert "Repeat:" not in workspace.run(*"windlass train --resume run --epochs 0.04".split()).stdout


def test_exporting_a_checkpoint_of_a_finished_run_points_to_its_final_model(workspace):
    train_until(workspace, "--checkpoint-every 5steps", lambda _: workspace.events("checkpoint"))
    done = workspace.run(*"windlass checkpoint export run --to earlier.safetensors".split())
    assert "run/model.safetensors" in done.stderr


def test_a_federated_script_prints_no_traceback_when_its_run_ends(workspace):
    # The script handles SIGTERM, so it lives to see the error.
    command = workspace.write(f"import signal; signal.signal(signal.SIGTERM, lambda *_: None){FEDERATED}")
    launcher = workspace.start(*"windlass train --workers 1 --mode fedavg --run-dir run --".split(), *command)
    launcher.until(lambda: len(workspace.events("closed")) >= 1)
    launcher.terminate()
    launcher.finish(130)
    log = (workspace.path / "run/logs/worker-0.log").read_text()
    assert "interrupted" in log
    assert "Traceback" not in log


def test_resuming_with_another_model_leaves_the_run_unchanged(workspace):
    def files():
        return {file.name: file.read_bytes() for file in (workspace.path / "run").iterdir() if file.is_file()}

    workspace.train(script(), "--workers 1")
    before = files()
    command = workspace.write(script().replace("zeros(4)", "zeros(5)"))
    done = workspace.run("windlass", "train", "--resume", "run", "--", *command, code=5)
    assert "the run has w of shape [4], but the script has w of shape [5]" in done.stderr
    assert done.stderr.startswith("error: "), "the script printed an error of its own"
    assert files() == before


def tensorboard_events(workspace):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    return EventAccumulator(str(workspace.path / "run")).Reload()


def hyperparameters(workspace):
    from tensorboard.plugins.hparams import metadata

    content = (
        tensorboard_events(workspace).SummaryMetadata(metadata.SESSION_START_INFO_TAG).plugin_data.content
    )
    hparams = metadata.parse_session_start_info_plugin_data(content).hparams
    return {name: getattr(value, value.WhichOneof("kind")) for name, value in hparams.items()}


@requires("tensorboard")
def test_tensorboard_shows_no_hyperparameters_that_the_script_chooses(workspace):
    workspace.train(script(), "--workers 2")
    shown = hyperparameters(workspace)
    assert shown["workers"] == 2
    assert not {"batch", "batch_size", "rate", "lr", "optimizer"} & set(shown)


@requires("tensorboard")
def test_tensorboard_shows_the_outer_optimizer_that_flags_set(workspace):
    workspace.train(script(), "--workers 2 --sync-every 5 --optimizer nesterov --lr 0.5")
    shown = hyperparameters(workspace)
    assert (shown["optimizer"], shown["rate"]) == ("nesterov", 0.5)
    assert not {"batch", "batch_size"} & set(shown)


@requires("tensorboard")
def test_tensorboard_shows_every_logged_value(workspace):
    workspace.train(script(each_step="windlass.log(reward=step)"), "--workers 1")
    for _ in "written during the run", "exported afterwards":
        events = tensorboard_events(workspace).Scalars("train/reward")
        assert [event.value for event in events] == list(range(20))
        (workspace.path / "run/events.out.tfevents.windlass").unlink()
        workspace.run("windlass", "dashboard", "run", "--export")


def test_an_elastic_run_does_not_suggest_the_built_in_worker(workspace):
    flags = "--membership elastic --workers-max 2"
    done = train_until(
        workspace, flags, lambda launcher: "resume with a larger `--workers`" in launcher.output
    )
    assert "windlass-worker" not in done.stdout + done.stderr


def compare(workspace, flags, code=0):
    """Compares modes of script.py, and returns the report's run for each mode."""
    command = ["windlass", "compare", "--out", "out", "--workers", 2, *flags.split()]
    workspace.run(*command, "--", sys.executable, "script.py", code=code)
    assert (workspace.path / "out/report.html").exists()
    return [mode["runs"][0] for mode in workspace.json("out/report.json")["modes"]]


def finished_runs(workspace):
    return {file.read_text() for file in workspace.path.glob("out/**/summary.json")}


def test_compare_reuses_runs_until_the_script_changes(workspace):
    flags, starts = "--modes sync --no-baselines --reuse", workspace.path / "starts"
    workspace.write(script(step=0.01))
    (first,) = compare(workspace, flags)
    assert first["at_end"]["accuracy"] == pytest.approx(0.2, abs=1e-4)
    before = finished_runs(workspace)

    starts.unlink()
    workspace.write(script(step=0.01))
    assert compare(workspace, flags) == [first]
    assert not starts.exists()

    workspace.write(script(step=0.02))
    (edited,) = compare(workspace, flags)
    assert edited["at_end"]["accuracy"] == pytest.approx(0.4, abs=1e-4)
    assert before < finished_runs(workspace)


@pytest.mark.parametrize(
    "source",
    [
        pytest.param("import settings" + script(step="settings.STEP"), marks=pytest.mark.slow),
        script(step="settings.STEP", each_step="import settings"),
        pytest.param(
            script(step=1, evaluate="lambda arrays: arrays[0][0] * __import__('settings').STEP"),
            marks=pytest.mark.slow,
        ),
    ],
    ids=["before joining", "during training", "during evaluation"],
)
def test_compare_runs_again_when_an_imported_module_changes(workspace, source):
    workspace.write(source)
    # The two versions differ in length, or Python could reuse bytecode cached within the same second.
    for step in 0.01, 0.025:
        workspace.write(f"STEP = {step}", "settings.py")
        (run,) = compare(workspace, "--modes sync --no-baselines --reuse")
        assert run["at_end"]["accuracy"] == pytest.approx(20 * step, abs=1e-4)


def test_compare_does_not_reuse_a_run_whose_module_was_edited_meanwhile(workspace):
    edit = "if step == 19: print('STEP = 0.025', file=open('settings.py', 'w'), flush=True)"
    workspace.write("import settings" + script(step="settings.STEP", each_step=edit))
    workspace.write("STEP = 0.01", "settings.py")
    for accuracy in 0.2, 0.5:
        (run,) = compare(workspace, "--modes sync --no-baselines --reuse")
        assert run["at_end"]["accuracy"] == pytest.approx(accuracy, abs=1e-4)


def test_compare_keeps_finished_runs_when_a_flag_changes(workspace):
    workspace.write(script())
    compare(workspace, "--modes sync --no-baselines")
    before = finished_runs(workspace)
    assert before
    compare(workspace, "--modes sync --no-baselines --push-codec bf16")
    assert before < finished_runs(workspace)


@pytest.mark.parametrize(
    ("flags", "source", "completed"),
    [
        # windlass.join rejects optimizer= in a federated mode, before it has described the model.
        (
            "--modes fedavg,sync --no-baselines",
            script()
            .replace("examples=100", "examples=100, optimizer='sgd'")
            .replace("share([w + 0.01],", "push([-np.ones(4)], lr=0.01,"),
            [False, True],
        ),
        # The second run is the single-worker baseline.
        ("--modes sync", script(each_step="assert windlass.size() > 1 or step < 5"), [True, False]),
    ],
    ids=["before joining", "during training"],
)
def test_compare_reports_the_other_modes_when_one_fails(workspace, flags, source, completed):
    workspace.write(source)
    runs = compare(workspace, flags)
    assert ["failed" not in str(run["outcome"]).lower() for run in runs] == completed
    assert runs[completed.index(True)]["at_end"]["accuracy"] == pytest.approx(0.2, abs=1e-4)


def test_compare_fails_when_no_run_completes(workspace):
    command = workspace.write("raise ValueError('broken script')")
    done = workspace.run(*"windlass compare --modes sync,async --workers 1 --".split(), *command, code=5)
    assert "broken script" in done.stderr


def test_join_accepts_a_model_too_small_for_two_servers(workspace):
    for node in workspace.join(script(evaluate=None)):
        node.finish()
    assert workspace.model()["w"] == pytest.approx(0.2, abs=1e-4)


def slurm_task(rank):
    tasks = ["SLURM_NTASKS", "SLURM_STEP_NUM_TASKS", "SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"]
    job = {"SLURM_JOB_ID": "5", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "1", "SLURM_NODEID": "0"}
    return job | dict.fromkeys(tasks, "2") | {"SLURM_PROCID": rank, "SLURM_LOCALID": rank}


def open_mpi_task(rank):
    sizes = {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}
    return sizes | {"OMPI_COMM_WORLD_RANK": rank, "OMPI_COMM_WORLD_LOCAL_RANK": rank}


@pytest.mark.parametrize("task", [slurm_task, open_mpi_task])
def test_join_divides_gpus_and_cores_among_the_tasks_on_a_node(workspace, task):
    report = (
        "import os; print('resources', os.environ['CUDA_VISIBLE_DEVICES'], os.environ['OMP_NUM_THREADS'])"
    )
    command = [*"windlass join run --host 127.0.0.1 --servers 1 --".split()]
    command += workspace.write(script(evaluate=None) + report)
    env = {"CUDA_VISIBLE_DEVICES": "0,1", "OMP_NUM_THREADS": None}
    for process in [workspace.start(*command, env=env | task(rank)) for rank in "01"]:
        process.finish()
    gpus, threads = zip(
        *(re.search(r"resources (\S+) (\d+)", workspace.log(n)).groups() for n in (0, 1)), strict=True
    )
    assert gpus == ("0", "1")
    assert sum(map(int, threads)) <= max(os.cpu_count(), 2)


def interrupt_federation(workspace, flags):
    """Starts three nodes, and stops them after a few rounds."""
    nodes = workspace.join(FEDERATED, flags, nodes=3)
    nodes[0].until(lambda: len(workspace.events("closed")) >= 3)
    nodes[0].terminate()
    nodes[0].finish(130)
    for node in nodes[1:]:
        node.stop()
    (workspace.path / "resumed").touch()


@pytest.mark.slow
def test_join_resumes_with_the_same_quorum_command(workspace):
    flags = "--servers 1 --mode fedavg --hosting fixed --quorum 2"
    interrupt_federation(workspace, flags)
    for node in workspace.join(FEDERATED, flags, nodes=3):
        node.finish()
    assert workspace.model()["parameter0"] == pytest.approx(100)
    assert workspace.events("restored")


def test_join_rejects_changed_cohort_flags_on_resume(workspace):
    common = "--servers 1 --mode fedavg --hosting fixed"
    interrupt_federation(workspace, f"{common} --quorum 2 --cohort 3")
    for flags, changed in [
        ("--quorum 2 --cohort 2", "--cohort"),
        ("--quorum 3 --cohort 3", "--quorum"),
        ("--quorum 2 --cohort 3 --sampler round-robin", "--sampler"),
    ]:
        for node in workspace.join(FEDERATED, f"{common} {flags}", nodes=3):
            assert changed in node.finish(2).stderr


def test_the_next_command_removes_the_keys_of_a_killed_run_but_not_of_a_live_one(workspace):
    temporary = workspace.path / "tmp"
    temporary.mkdir()
    env = {"TMPDIR": str(temporary)}
    # This worker never joins, so its key stays in place.
    worker = workspace.path / "worker"
    worker.write_text("#!/bin/sh\nwhile kill -0 $PPID; do sleep 0.1; done\n")
    worker.chmod(0o755)
    command = f"windlass train --workers 1 --variable w:4 --examples 8 --worker-program {worker}"
    launcher = workspace.start(*command.split(), env=env)
    launcher.until(lambda: list(temporary.glob("*/worker-0.pem")))
    workspace.run("windlass", "completions", "bash", env=env)
    launcher.kill()
    launcher.wait()
    assert list(temporary.glob("*/worker-0.pem"))
    workspace.run("windlass", "completions", "bash", env=env)
    assert not list(temporary.iterdir())
