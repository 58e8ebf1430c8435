"""Runs `windlass` and training scripts in a test's directory."""

import contextlib
import importlib.util
import json
import os
import shutil
import subprocess
import textwrap
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
from interpreters import python_for

ROOT = Path(__file__).parents[2]
# Only a hung process takes this many seconds, even on a busy machine.
TIMEOUT = 600

Environment = Mapping[str, str | None]


def requires(*modules: str) -> pytest.MarkDecorator:
    """Skips a test unless these modules are installed. Unlike `importorskip`, this does not import them."""
    missing = [module for module in modules if importlib.util.find_spec(module) is None]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {', '.join(missing)}", modules=modules)


def until(condition: Callable[[], Any], seconds: float = TIMEOUT) -> Any:
    """Polls `condition` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + seconds
    while True:
        expired = time.monotonic() > deadline
        if result := condition():
            return result
        assert not expired, f"the condition did not hold within {seconds} s"
        time.sleep(0.05)


class Process(subprocess.Popen[bytes]):
    """A background process. Its output goes to files, so it never blocks on a full pipe."""

    def __init__(self, command: list[str], directory: Path, logs: Path, env: Environment) -> None:
        self.logs = logs.with_suffix(".stdout"), logs.with_suffix(".stderr")
        merged = {name: value for name, value in {**os.environ, **env}.items() if value is not None}
        with self.logs[0].open("wb") as out, self.logs[1].open("wb") as err:
            super().__init__(
                command, cwd=directory, env=merged, stdin=subprocess.DEVNULL, stdout=out, stderr=err
            )

    @property
    def output(self) -> str:
        """Everything written so far: standard output, then standard error."""
        return "".join(log.read_text(errors="replace") for log in self.logs)

    def until(self, condition: Callable[[], Any]) -> None:
        """Waits until `condition` holds. Fails with the output if the process exits first."""
        until(lambda: self.poll() is not None or condition())
        assert condition(), self.output

    def finish(self, code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """Waits for the process to exit and checks its exit code, unless `code` is None."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(TIMEOUT)
        assert self.returncode is not None, f"still running after {TIMEOUT} s:\n{self.output}"
        assert code in (None, self.returncode), self.output
        stdout, stderr = (log.read_text(errors="replace") for log in self.logs)
        return subprocess.CompletedProcess(self.args, self.returncode, stdout, stderr)

    def stop(self) -> None:
        """Ends the process if it is still running."""
        self.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(20)
        self.kill()
        self.wait()


class Workspace(contextlib.ExitStack):
    """A working directory, and the processes started in it. In `env`, None removes a variable."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path
        self._started = 0
        # The `--seed` of new runs, so that a test gets the same result every time. None leaves it random.
        self.seed: int | None = 1

    def write(self, source: str, name: str = "script.py") -> list[str]:
        """Writes a Python script, and returns the command that runs it."""
        (self.path / name).write_text(textwrap.dedent(source))
        return [python_for(source), name]

    def start(self, *command: object, env: Environment | None = None) -> Process:
        """Starts a command in the background."""
        self._started += 1
        logs = self.path / f"process-{self._started}"
        process = Process(self._seeded([str(word) for word in command]), self.path, logs, env or {})
        self.callback(process.stop)
        return process

    def _seeded(self, command: list[str]) -> list[str]:
        flags = command[: command.index("--")] if "--" in command else command
        trains_script = (
            command[1:2] == ["flower"] or command[1:2] in (["train"], ["join"]) and "--" in command
        )
        is_new = {"--seed", "--resume", "--plan"}.isdisjoint(flags)
        if Path(command[0]).name == "windlass" and trains_script and is_new and self.seed is not None:
            return [*flags, "--seed", str(self.seed), *command[len(flags) :]]
        return command

    def run(
        self, *command: object, code: int | None = 0, env: Environment | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command to completion and checks its exit code, unless `code` is None."""
        return self.start(*command, env=env).finish(code)

    def train(
        self, source: str, flags: str = "", *, run: str = "run", code: int | None = 0
    ) -> subprocess.CompletedProcess[str]:
        """Runs a script under `windlass train`, with `run` as the run directory."""
        script = self.write(source)
        return self.run("windlass", "train", "--run-dir", run, *flags.split(), "--", *script, code=code)

    def join(self, source: str, flags: str = "", *, nodes: int = 2) -> list[Process]:
        """Starts a script under `windlass join` once per simulated node. Returns the processes by rank."""
        command = ["windlass", "join", "run", "--host", "127.0.0.1", "--workers", nodes, *flags.split()]
        script = self.write(source)
        return [self.start(*command, "--", *script, env={"WINDLASS_RANK": str(n)}) for n in range(nodes)]

    def log(self, worker: int, run: str = "run") -> str:
        """The output of one worker."""
        return (self.path / run / f"logs/worker-{worker}.log").read_text()

    def json(self, name: str) -> Any:
        """The contents of a JSON file."""
        return json.loads((self.path / name).read_text())

    def summary(self, run: str = "run") -> dict[str, Any]:
        """The contents of a run's summary.json."""
        return self.json(f"{run}/summary.json")

    def events(self, kind: str, run: str = "run") -> list[dict[str, Any]]:
        """The events of one kind that a run has logged so far."""
        file = self.path / run / "events.jsonl"
        # The last line may be incomplete while the run is in progress.
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def model(self, run: str = "run") -> dict[str, Any]:
        """The final parameters of a run, as NumPy arrays."""
        return pytest.importorskip("safetensors.numpy").load_file(self.path / run / "model.safetensors")


def can_create_namespaces() -> bool:
    """Whether a test can create network namespaces."""
    tools = all(map(shutil.which, ["ip", "unshare", "nsenter"]))
    return (
        tools
        and subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode == 0
    )
