"""Interrupts a training script at a chosen step, and records what each start of each worker trained.

The script, in any framework, imports this module:

    for epoch in windlass.epochs(4):
        for batch, (x, y) in enumerate(loader):
            ...
            faults.after_step(step=10 * epoch + batch)
    faults.save(model.state_dict())

The test runs it through a `Trial`:

    trial = Trial(workspace, workspace.write(SCRIPT))
    trial.kill_worker("--workers 2 --checkpoint-every 13steps", step=18)
    assert 0 < trial.restart_step() <= 18
    assert_identical(trial.result(), undisturbed.result())

Scripts import this module, so it imports neither pytest nor a framework.
"""

import json
import os
import signal
import time
from pathlib import Path

import numpy as np

import windlass

# With this in its environment, a script can import the modules of this directory.
IMPORT_PATH = {
    "PYTHONPATH": os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]))
}

_has_paused = False


def after_step(step, **fields):
    """Records a step of the script, and pauses once if the trial interrupts this worker there.

    `step` must be the same in every start, so compute it from the epoch and the batch index.
    """
    global _has_paused
    directory = Path(os.environ["TRIAL_DIRECTORY"])
    append(
        directory / f"steps-{windlass.rank()}.jsonl",
        json.dumps({"pid": os.getpid(), "step": int(step), **fields}),
    )
    if os.environ.get("TRIAL_PAUSE") == f"{windlass.rank()}:{step}" and not (directory / "paused").exists():
        _has_paused = True
        (directory / "pid").write_text(str(os.getpid()))
        (directory / "paused").touch()
        while not (directory / "released").exists():
            time.sleep(0.02)
    elif _has_paused:
        # A stop request takes effect at a later step, and these tiny steps could outrun it.
        time.sleep(0.25)


def append(path, line):
    """Appends a line to a file. Windlass would not restart a script that does this with `open`."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(file, f"{line}\n".encode())
    os.close(file)


def save(arrays):
    """Saves a mapping of names to arrays as this worker's result."""
    file = Path(os.environ["TRIAL_DIRECTORY"]) / f"result-{windlass.rank()}.npz"
    np.savez(file, **{name: np.asarray(array) for name, array in arrays.items()})


def kill_once(name):
    """Kills the calling process, unless this was already done under that name in the working directory."""
    marker = Path(f"killed-{name}")
    if not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def assert_identical(result, expected):
    """Asserts that two mappings of names to arrays are bitwise identical."""
    assert result.keys() == expected.keys()
    for name in expected:
        np.testing.assert_array_equal(result[name], expected[name], err_msg=name, strict=True)


class Trial:
    """One run of a script, with at most one fault. Its run directory is `name`.

    A fault happens while worker `rank` is paused after `step`, once `checkpoints` checkpoints are saved.
    The methods that run the script to its end return the launcher's completed process.
    """

    def __init__(self, workspace, command, name="run", env=None):
        self.workspace, self.command, self.name = workspace, command, name
        self.directory = workspace.path / f"{name}-trial"
        self.directory.mkdir()
        self.env = {**IMPORT_PATH, "TRIAL_DIRECTORY": str(self.directory), **(env or {})}

    def run(self, flags):
        """Runs the script without a fault."""
        return self._start(f"train --run-dir {self.name} {flags}").finish()

    def kill_worker(self, flags, *, step, rank=1, checkpoints=1, code=0):
        """Runs the script, and kills one worker."""
        launcher = self._start_until_paused(flags, step, rank, checkpoints)
        self._kill_paused_worker()
        return launcher.finish(code)

    def kill_server(self, flags, *, step, rank=1, checkpoints=1, server=1, recovery="rolled back"):
        """Runs the script on two servers, and kills one of them."""
        launcher = self._start_until_paused(f"--servers 2 {flags}", step, rank, checkpoints)
        launcher.until(lambda: "--replicas" not in flags or len(self.events("replicated")) >= 2)
        os.kill(servers_of(launcher.pid)[server], signal.SIGKILL)
        launcher.until(lambda: self.events(recovery))
        self._release()
        return launcher.finish()

    def terminate(self, flags, *, step, rank=1):
        """Stops the run with SIGTERM, as a scheduler does. Continue it with `resume`."""
        launcher = self._start_until_paused(flags, step, rank, checkpoints=0)
        launcher.terminate()
        self._release()
        return launcher.finish(130)

    def resume(self, flags=""):
        """Resumes the run, without a fault."""
        return self._start(f"train --resume {self.name} {flags}").finish()

    def kill_joined_worker(self, flags, *, step, rank=1, checkpoints=1, nodes=2):
        """Like `kill_worker`, with one `windlass join` per node. Returns the completed processes by rank."""
        arguments = f"join {self.name} --host 127.0.0.1 --workers {nodes} {flags}"
        launchers = [
            self._start(arguments, WINDLASS_RANK=str(node), TRIAL_PAUSE=f"{rank}:{step}")
            for node in range(nodes)
        ]
        self._wait_for_pause(launchers[rank], checkpoints)
        self._kill_paused_worker()
        return [launcher.finish() for launcher in launchers]

    def events(self, kind):
        """The events of one kind that the run has logged so far."""
        return self.workspace.events(kind, self.name)

    def starts(self, rank=0):
        """The arguments of `after_step`, as one list for each start of the worker that took a step."""
        file = self.directory / f"steps-{rank}.jsonl"
        by_pid = {}
        for record in map(json.loads, file.read_text().splitlines()):
            by_pid.setdefault(record.pop("pid"), []).append(record)
        return list(by_pid.values())

    def steps(self, rank=0):
        """The step numbers in `starts`."""
        return [[record["step"] for record in start] for start in self.starts(rank)]

    def restart_step(self, rank=0):
        """The first step of the worker's last start. Fails if the worker was never restarted."""
        steps = self.steps(rank)
        assert len(steps) > 1, f"worker {rank} was not restarted"
        return steps[-1][0]

    def result(self, rank=0):
        """The arrays that the worker passed to `save`."""
        with np.load(self.directory / f"result-{rank}.npz") as arrays:
            return dict(arrays)

    def _start(self, arguments, **env):
        command = ["windlass", *arguments.split(), "--", *self.command]
        return self.workspace.start(*command, env={**self.env, **env})

    def _start_until_paused(self, flags, step, rank, checkpoints):
        launcher = self._start(f"train --run-dir {self.name} {flags}", TRIAL_PAUSE=f"{rank}:{step}")
        self._wait_for_pause(launcher, checkpoints)
        return launcher

    def _wait_for_pause(self, launcher, checkpoints):
        launcher.until((self.directory / "paused").exists)
        launcher.until(lambda: len(self.events("checkpoint")) >= checkpoints)

    def _kill_paused_worker(self):
        os.kill(int((self.directory / "pid").read_text()), signal.SIGKILL)

    def _release(self):
        (self.directory / "released").touch()


def servers_of(launcher):
    """The process ids of a launcher's servers, oldest first."""
    servers = []
    for file in Path("/proc").glob("[0-9]*/stat"):
        try:
            name, _, rest = file.read_text().partition("(")[2].rpartition(")")
        except OSError:
            continue
        fields = rest.split()
        if name == "windlass-ps" and int(fields[1]) == launcher:
            started = int(fields[19])
            servers.append((started, int(file.parent.name)))
    return [pid for _, pid in sorted(servers)]
