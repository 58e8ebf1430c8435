"""The launcher starts, stops and restarts the processes of a worker as a whole."""

import json
import os
import re
import signal
import sys

import numpy as np
import pytest
from machines import HAS_TOOLS, Network
from studies import finish
from test_orphans import PRELUDE, survivors  # noqa: F401, because it is a fixture
from workspace import requires, until

# ruff: noqa: F811, because the tests name the imported fixture
pytestmark = pytest.mark.ci

START = (
    PRELUDE
    + """
import glob, json
index, restarts = (int(os.environ.get(name, 0)) for name in ("RANK", "TORCHELASTIC_RESTART_COUNT"))
with open(f"{os.getpid()}.env", "w") as file:
    json.dump(dict(os.environ), file)

def wait_for(pattern, count=1):
    while len(glob.glob(pattern)) < count:
        time.sleep(0.02)

def join(**options):
    global windlass
    import numpy as np, windlass
    return windlass.join({"w": np.zeros(4, np.float32)}, **options)

def train(steps=3, **options):
    run = join(**options)
    for _ in windlass.steps(steps):
        run.end_round(run.share([run.arrays()[0] + 1], examples=1))
    run.finish()
"""
)
TRAIN = START + "if index == 0: train()"
EVALUATE = START + "if index == 0: train(evaluate=lambda _: 0.5)"
TWO = "--nproc-per-worker 2"


def start(workspace, source, flags=f"--workers 1 {TWO}", env=None):
    script = workspace.write(source)
    return workspace.start("windlass", "train", "--run-dir", "run", *flags.split(), "--", *script, env=env)


def environments(directory):
    return [json.loads(file.read_text()) for file in directory.glob("*.env")]


def ranks(directory):
    return sorted(int(found["RANK"]) for found in environments(directory))


def test_workers_and_the_evaluator_get_the_variables_of_torchrun(workspace):
    listen = "import socket\nif index == 0: s = socket.create_server(('', int(os.environ['MASTER_PORT'])))\n"
    source = START + listen + "wait_for('*.env', 6)\n" + EVALUATE.removeprefix(START)
    flags = f"--workers 3 {TWO} --seed 7 --restarts 4 --name trial"
    done = start(workspace, source, flags, {"CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7"}).finish()
    assert "GPU" not in done.stderr
    common = dict.fromkeys(
        ["WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_WORLD_SIZE", "WINDLASS_NPROC_PER_WORKER"], "2"
    )
    common |= {"GROUP_RANK": "0", "GROUP_WORLD_SIZE": "1", "ROLE_NAME": "default", "MASTER_ADDR": "127.0.0.1"}
    common |= {"TORCHELASTIC_RUN_ID": "trial", "TORCHELASTIC_MAX_RESTARTS": "4"}
    everyone = environments(workspace.path)
    settings = {"size": 3, "seed": 7, "partition": "iid", "clients": 3}
    settings |= {"mode": "sync", "is_site": False, "share": None, "averaging_obstacle": None}
    settings |= {"lr_factor": None}
    for gpus, rank in ("0,1", 0), ("2,3", 1), ("4,5", 2), ("6,7", 0):
        pair = [found for found in everyone if found["CUDA_VISIBLE_DEVICES"] == gpus]
        assert sorted(found["RANK"] + found["LOCAL_RANK"] + found["ROLE_RANK"] for found in pair) == [
            "000",
            "111",
        ]
        assert len({(found["WINDLASS"], found["MASTER_PORT"]) for found in pair}) == 1
        for found in pair:
            assert {name: found[name] for name in common} == common
            assert json.loads(found["WINDLASS_WORKER"]) == settings | {"rank": rank}
    assert len({found["MASTER_PORT"] for found in everyone}) == 4


def test_a_worker_without_the_flag_gets_its_position_and_leaves_a_gpu_to_the_evaluator(workspace):
    start(workspace, EVALUATE, "--workers 2", {"CUDA_VISIBLE_DEVICES": "4,5,6"}).finish()
    everyone = environments(workspace.path)
    by_gpu = {
        found["CUDA_VISIBLE_DEVICES"]: json.loads(found["WINDLASS_WORKER"])["rank"] for found in everyone
    }
    assert by_gpu == {"4": 0, "5": 1, "6": 0}
    assert not any({"RANK", "WINDLASS_NPROC_PER_WORKER"} & set(found) for found in everyone)


@pytest.mark.parametrize(("gpus", "warnings"), [("3", 1), ("", 0)])
def test_processes_divide_the_threads_and_too_few_gpus_cause_a_warning(workspace, gpus, warnings):
    done = start(workspace, TRAIN, env={"CUDA_VISIBLE_DEVICES": gpus, "OMP_NUM_THREADS": None}).finish()
    assert done.stderr.count("a worker has 2 processes but only") == warnings
    threads = str(max(1, workspace.summary()["machine"]["cores"] // 2))
    assert [found["OMP_NUM_THREADS"] for found in environments(workspace.path)] == [threads] * 2


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (f"train {TWO}", "requires a script"),
        (f"train {TWO} --worker-program /bin/sh", "requires a script"),
        (f"compare {TWO}", "requires a script"),
        (f"site a.invite {TWO} --data a.csv", "requires a script"),
        (f"serve study {TWO}", "cannot be used with `windlass serve`"),
        (f"flower app {TWO}", "cannot be used with `windlass flower`"),
        ("train --nproc-per-worker 0 -- true", "1..=128"),
        ("describe --out a --nproc-per-worker 129 -- true", "1..=128"),
    ],
)
def test_the_flag_is_rejected_where_it_cannot_work(workspace, command, message):
    assert message in workspace.run("windlass", *command.split(), code=2).stderr


def test_a_missing_program_or_variable_is_explained(workspace):
    done = workspace.run("windlass", "train", *TWO.split(), "--", "./missing", code=5)
    assert "could not start ./missing" in done.stderr
    assert "`--nproc-per-worker N`" in workspace.train("import os\nos.environ['RANK']", code=5).stderr


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("victim", "name"),
    [
        ("getpid", "SIGKILL"),
        pytest.param("getpid", "SIGTERM", marks=pytest.mark.slow),
        pytest.param("getpid", "SIGSEGV", marks=pytest.mark.slow),
        ("getppid", "SIGKILL"),
    ],
)
def test_a_killed_process_restarts_its_worker(workspace, survivors, victim, name):
    source = f"""
if restarts:
    sys.exit(train() if index == 0 else 0)
if index == 0:
    run = join()
    os.fork()
else:
    wait_for("*.alive", 2)
    os.kill(os.{victim}(), signal.{name})
hang()
"""
    assert re.search(
        rf"worker 0 was killed by signal \d+ \({name}\)", start(workspace, START + source).finish().stderr
    )
    assert workspace.summary()["restarts"] == [1] and not survivors()
    np.testing.assert_array_equal(workspace.model()["w"], 3)


def test_a_signal_wins_over_the_errors_of_the_other_processes(workspace, survivors):
    # Their parent is paused, so that it finds all exits at once.
    source = "register()\nwait_for('go')\nos.kill(os.getpid(), 9) if index == 1 else os._exit(1)"
    source = "open(f'{os.getppid()}.parent', 'w')\n" + source
    launcher = start(workspace, START + source, "--workers 1 --nproc-per-worker 3")
    launcher.until(lambda: len(list(workspace.path.glob("*.alive"))) == 3)
    parent = int(next(workspace.path.glob("*.parent")).stem)
    os.kill(parent, signal.SIGSTOP)
    (workspace.path / "go").touch()
    until(lambda: not survivors())
    os.kill(parent, signal.SIGCONT)
    assert "worker 0 was killed by signal 9" in launcher.finish(5).stderr


def test_an_error_fails_the_worker_and_ends_its_other_processes(workspace, survivors):
    source = "if index == 0: hang(join())\nwait_for('*.alive')\nraise ValueError('no data')"
    assert "worker 0 exited with code 1" in start(workspace, START + source).finish(5).stderr
    assert "ValueError: no data\nprocess 1 of this worker exited with code 1" in workspace.log(0)
    assert ranks(workspace.path) == [0, 1] and not survivors()


@pytest.mark.first(1)
@pytest.mark.parametrize("target", ["launcher", "group"])
def test_each_process_gets_one_sigterm(workspace, survivors, target):
    source = """
signal.signal(signal.SIGTERM, lambda *_: print(index, file=open("signals", "a"), flush=True))
if index == 0:
    run = join()
elif os.fork() == 0:
    index = "loader"
register()
wait_for("signals")
time.sleep(1)
os._exit(0)
"""
    launcher = start(workspace, START + source, f"--workers 1 {TWO} --checkpoint-every never")
    launcher.until(lambda: len(survivors()) == 3)
    os.kill(launcher.pid if target == "launcher" else -os.getpgid(survivors()[0]), signal.SIGTERM)
    until(lambda: not survivors())
    expected = ["0", "1"] if (target, sys.platform) == ("launcher", "linux") else ["0", "1", "loader"]
    assert sorted((workspace.path / "signals").read_text().split()) == expected


@pytest.mark.first(1)
@pytest.mark.parametrize("source", ["hang()", "hang(index or join())"], ids=["before joining", "joined"])
def test_no_process_outlives_a_killed_launcher(workspace, survivors, source):
    launcher = start(workspace, START + source)
    launcher.until(lambda: len(survivors()) == 2)
    launcher.kill()
    until(lambda: not survivors(), seconds=30)


def test_the_resume_command_repeats_the_flag(workspace):
    launcher = start(workspace, START + "if index == 0: train(10**9)")
    launcher.until(lambda: workspace.events("applied"))
    launcher.terminate()
    assert f"--resume run {TWO} -- " in launcher.finish(130).stderr


@requires("torch")
def test_resuming_a_ddp_script_without_the_flag_asks_for_it(workspace):
    launcher = start(workspace, START + "if index == 0: train(10**9)")
    launcher.until(lambda: workspace.events("applied"))
    launcher.terminate()
    launcher.finish(130)
    python, name = workspace.write("import torch\ntorch.distributed.init_process_group()")
    done = workspace.run("windlass", "train", "--resume", "run", "--", python, "-m", "windlass", name, code=5)
    assert "pass `--nproc-per-worker` again" in done.stderr


def test_every_node_of_join_starts_its_processes(workspace):
    finish(*workspace.join(TRAIN, TWO))
    assert ranks(workspace.path) == [0, 0, 1, 1]


def test_plan_describe_and_site_start_the_processes(workspace, study, survivors):
    script = workspace.write(START + "if index: hang()\nwait_for('*.alive', int(sys.argv[1]))\ntrain()")
    for count, command in enumerate(["plan", "describe --out first.safetensors"], 1):
        workspace.run("windlass", *command.split(), *TWO.split(), "--", *script, count)
        until(lambda: not survivors(), seconds=30)
    server = study.serve("--init-from first.safetensors --sites 1 --rounds 3 --sync-every 1")
    study.invite("oslo")
    finish(study.join("oslo", *TWO.split(), "--", *workspace.write(TRAIN)), server)
    assert ranks(workspace.path) == [0, 0, 0, 1, 1, 1]


def test_a_comparison_reuses_only_runs_with_as_many_processes(workspace):
    flags, script = "--modes sync --workers 1 --reuse --out out --nproc-per-worker", workspace.write(EVALUATE)
    for count, total in (2, 4), (2, 4), (1, 6):
        workspace.run("windlass", "compare", *flags.split(), count, "--", *script)
        assert len(ranks(workspace.path)) == total


@pytest.mark.skipif(not HAS_TOOLS, reason="needs root, sshd and nftables")
def test_other_hosts_start_and_stop_the_processes(workspace):
    network = Network(workspace)
    source = "if index == 0:\n    run = join()\nregister()\ntime.sleep(600)"
    network.laptop.write({"train.py": START + source})
    command = f"train {TWO} --checkpoint-every never -- python train.py"
    launcher = network.start(command, hosts="--hosts vm0,vm1")
    launcher.until(lambda: len(list(network.copy_on(1).glob("*.alive"))) == 2)
    assert ranks(network.copy_on(1)) == [0, 1]
    launcher.terminate()
    assert "did not exit" not in launcher.finish(130).stderr
    network.assert_nothing_is_left()


@requires("torch")
@pytest.mark.slow
def test_a_worker_under_torchrun_restarts_on_request_and_leaves_no_process(workspace, survivors):
    source = """
if os.path.exists("restarted"):
    hang(index or join())
if index == 0:
    run = join()
    wait_for("waiting")
    open("restarted", "w")
    from windlass._runtime._launcher import launcher
    launcher().restart()
open("waiting", "w")
time.sleep(600)
"""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--no-python"]
    rendezvous = ["--standalone", "--local-addr=127.0.0.1"]
    flags = "--workers 1 --restarts 0 --checkpoint-every never --rejoin-timeout 10min --join-timeout 10min"
    script = workspace.write(START + source)
    launcher = workspace.start("windlass", "train", *flags.split(), "--", *torchrun, *rendezvous, *script)
    launcher.until(lambda: len(survivors()) == 2)
    launcher.terminate()
    launcher.finish(130)
    until(lambda: not survivors(), seconds=30)
