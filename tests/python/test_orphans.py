"""No process of a script outlives a launcher that is killed."""

import contextlib
import fcntl
import os
import shlex
import signal
import socket

import pytest
from workspace import requires, until

from windlass._runtime import _watchdog

pytestmark = pytest.mark.ci

# Each process under test locks a file. The lock is released when the process dies, even if it is not reaped.
PRELUDE = """
import ctypes, fcntl, os, signal, subprocess, sys, time

def register():
    file = os.open(f"{os.getpid()}.tmp", os.O_CREAT | os.O_WRONLY)
    fcntl.flock(file, fcntl.LOCK_EX)
    os.rename(f"{os.getpid()}.tmp", f"{os.getpid()}.alive")

def hang(*_):
    # The worst case: SIGTERM is ignored, and native code holds the GIL.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    register()
    ctypes.PyDLL(None).sleep(600)
"""
JOIN = "import numpy as np, windlass\nrun = windlass.join({'w': np.zeros(4)})\n"


def is_alive(file):
    with file.open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


@pytest.fixture
def survivors(workspace):
    """Lists the ids of the registered processes that are alive. Kills any that a failed test leaves."""

    def survivors():
        return [int(file.stem) for file in workspace.path.glob("*.alive") if is_alive(file)]

    yield survivors
    for pid in survivors():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def kill_launcher(workspace, survivors, command, processes):
    """Starts one worker, kills the launcher once that many processes have registered, and waits for them."""
    launcher = workspace.start("windlass", "train", "--workers", 1, "--", *command)
    launcher.until(lambda: len(survivors()) == processes)
    launcher.kill()
    until(lambda: not survivors(), seconds=30)


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("source", "processes"),
    [
        pytest.param("import windlass\nwindlass.rank()\nhang()", 1, marks=pytest.mark.slow),
        (JOIN + "hang()", 1),
        pytest.param(JOIN + "run.finish()\nhang()", 1, marks=pytest.mark.slow),
        (JOIN + "if os.fork() == 0: hang()\nregister()\ntime.sleep(600)", 2),
        (JOIN.replace("})", "}, evaluate=hang)") + "hang()", 2),
    ],
    ids=["before joining", "in a step", "after training", "child process", "evaluator"],
)
def test_a_blocked_script_is_killed(workspace, survivors, source, processes):
    kill_launcher(workspace, survivors, workspace.write(PRELUDE + source), processes)


def test_a_run_that_fails_before_joining_leaves_no_children_of_the_other_workers(workspace, survivors):
    source = """
import glob
if '"rank":0' in os.environ["WINDLASS_WORKER"]:
    hang() if os.fork() == 0 else time.sleep(600)
while not glob.glob("*.alive"):
    time.sleep(0.05)
sys.exit(1)
"""
    workspace.train(PRELUDE + source, "--workers 2", code=5)
    until(lambda: not survivors(), seconds=30)


@pytest.mark.slow
@requires("torch")
def test_loader_processes_from_a_fork_server_end_with_their_script(workspace, survivors):
    source = """
import torch
def initialize(_):
    register()
if __name__ == "__main__":
    import windlass.torch
    processes = dict(num_workers=1, worker_init_fn=initialize, multiprocessing_context="forkserver")
    for _ in torch.utils.data.DataLoader(range(8), **processes):
        os._exit(1)
"""
    workspace.train(PRELUDE + source, "--workers 1", code=5)
    assert list(workspace.path.glob("*.alive"))
    until(lambda: not survivors(), seconds=30)


def test_a_shell_wrapper_and_its_other_commands_are_killed(workspace, survivors):
    script = shlex.join(workspace.write(PRELUDE + JOIN + "register()\ntime.sleep(600)"))
    other = shlex.join(workspace.write(PRELUDE + "hang()", "other.py"))
    kill_launcher(workspace, survivors, ["sh", "-c", f"{other} & {script} </dev/null; {other}"], 2)


@pytest.mark.fresh_interpreter
@requires("torch")
def test_dataloader_workers_are_killed(workspace, survivors):
    source = """
import torch, windlass.torch
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(range(8), num_workers=2, collate_fn=hang, multiprocessing_context="fork")
next(iter(windlass.torch.join(model, torch.optim.SGD(model.parameters()), loader)))
"""
    kill_launcher(workspace, survivors, workspace.write(PRELUDE + source), 2)


def test_a_script_gets_sigterm_first(workspace, survivors):
    handler = "signal.signal(signal.SIGTERM, lambda *_: (open('terminated', 'w'), os._exit(0)))\n"
    script = workspace.write(PRELUDE + handler + JOIN + "register()\ntime.sleep(600)")
    kill_launcher(workspace, survivors, script, 1)
    assert (workspace.path / "terminated").exists()


# Without its launcher, the second script fails in print(). That must not abort the run for the other node.
@pytest.mark.first(1)
@pytest.mark.parametrize("each_step", ["pass", "print('training', flush=True)"], ids=["silent", "printing"])
def test_a_node_stops_training_while_the_run_continues(workspace, survivors, each_step):
    source = f"""
if windlass.rank() == 1: register()
while True:
    time.sleep(0.05)
    {each_step}
    run.share([run.arrays()[0] + 1], examples=1)
"""
    first, second = workspace.join(PRELUDE + JOIN + source, "--servers 1 --mode async --membership elastic")
    first.until(lambda: survivors() and workspace.events("applied"))
    second.kill()
    until(lambda: not survivors(), seconds=30)
    pushes = len(workspace.events("applied"))
    first.until(lambda: len(workspace.events("applied")) > pushes + 50)


def test_a_wrapper_continues_after_its_script_exits_normally(workspace):
    script = shlex.join(workspace.write(JOIN + "run.share([np.ones(4)], examples=1)"))
    workspace.run("windlass", "train", "--workers", 1, "--", "sh", "-c", f"{script}; sleep 1; touch done")
    assert (workspace.path / "done").exists()


def test_a_killed_ray_actor_stops_its_launcher(workspace, survivors):
    script = workspace.write(PRELUDE + JOIN + "register()\ntime.sleep(600)")
    # Runs the actor's method in a plain process, with a mock in place of Ray.
    source = f"""
    import sys, unittest.mock
    sys.modules["ray"] = unittest.mock.Mock(**{{"util.get_node_ip_address.return_value": "127.0.0.1"}})
    import windlass.ray
    print(windlass.ray._Node().run(["run", "--workers", "1", "--", *{script}], rank=0))
    """
    actor = workspace.start(*workspace.write(source, "actor.py"))
    actor.until(survivors)
    actor.kill()
    until(lambda: not survivors(), seconds=60)


def test_unread_data_does_not_keep_a_process_alive(workspace):
    target, (ours, theirs) = workspace.start("sleep", 600), socket.socketpair()
    with ours, theirs:
        ours.sendall(b"unread")
        _watchdog.start(theirs, target.pid, 1)
    assert target.wait(60) == -signal.SIGTERM
