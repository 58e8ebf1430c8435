"""scripts/cluster.sh trains in every kind of mode, and leaves no process or private key behind."""

import contextlib
import itertools
import json
import os
import re
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts/cluster.sh"
README, GUIDE = "README.md", "docs/guides/multi-node.md"
SMALL = ["--model=softmax", "--servers=2", "--workers=2"]
ENDLESS = [*SMALL, "--epochs=1000", "--step-time=const:100ms"]
TIMEOUT_S = 300


class Cluster:
    """The script, in its own session and with its own temporary directory."""

    def __init__(self, directory: Path, flags: list[str]) -> None:
        self.run, self.log, self.temporary = directory / "run", directory / "log", directory / "tmp"
        self.temporary.mkdir()
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [SCRIPT, self.run, *flags],
                cwd=directory,
                env=os.environ | {"TMPDIR": str(self.temporary)},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def processes(self) -> dict[int, str]:
        """The command lines of the script's processes that are alive, by process ID."""
        table = subprocess.check_output(["ps", "-A", "-ww", "-o", "pid=,pgid=,args="], text=True)
        rows = (line.split(None, 2) for line in table.splitlines())
        return {int(pid): command for pid, group, command in rows if int(group) == self.process.pid}

    def wait_until_training(self) -> None:
        events, deadline = self.run / "events.jsonl", time.monotonic() + TIMEOUT_S
        while not (events.exists() and '"applied"' in events.read_text()):
            assert self.process.poll() is None and time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.1)

    def finish(self, code: int) -> str:
        """Checks the exit code and that the script cleaned up, and returns its output."""
        assert self.process.wait(TIMEOUT_S) == code, self.log.read_text()
        assert [command for command in self.processes().values() if "windlass" in command] == []
        assert list(self.temporary.iterdir()) == []
        return self.log.read_text()


@pytest.fixture
def start(tmp_path):
    started = []

    def start(*flags):
        started.append(Cluster(tmp_path, list(flags)))
        return started[-1]

    yield start
    for cluster in started:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(cluster.process.pid, signal.SIGKILL)
        cluster.process.wait()


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("mode", "flags"),
    [("sync", ["--epochs=0.3"]), ("async", ["--epochs=0.3"]), ("fedavg", ["--clients=50", "--rounds=3"])],
)
def test_it_trains(start, mode, flags):
    cluster = start(*SMALL, f"--mode={mode}", *flags)
    output = cluster.finish(0)
    summary = json.loads((cluster.run / "summary.json").read_text())
    assert summary["completed"] and (summary["mode"], summary["servers"], summary["workers"]) == (mode, 2, 2)
    evaluation = json.loads(subprocess.check_output(["windlass", "eval", "--json", cluster.run]))
    assert evaluation["test_accuracy"] > 0.7 and "accuracy" in output
    assert re.search(r"trained \d+ of \d+ (examples|rounds) steps=\d+ loss=\d", output)
    assert re.search(rf"summary of \S+ in {mode} .*examples={summary['examples']} loss=\d", output)
    examples = re.findall(r"finished steps=\d+ examples=(\d+) loss=\d", output)
    assert len(examples) == 2 and sum(map(int, examples)) >= summary["examples"]


@pytest.mark.slow
@pytest.mark.ci
def test_its_example_is_ranked_on_equal_terms(tmp_path):
    example = "\n".join(re.findall(r"^#   (.*)", SCRIPT.read_text(), re.MULTILINE))
    (tmp_path / "scripts").symlink_to(SCRIPT.parent)
    command = ["bash", "-ec", example.replace("in 1 2 3", "in 1")]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=2 * TIMEOUT_S)
    summary = " ".join(output.split())
    # The order by time depends on the machine's load, and may be a tie. The order by traffic does not.
    verdict = json.loads((tmp_path / "runs/report/report.json").read_text())["verdict"][0]
    assert verdict in summary and all(name in verdict.lower() for name in ("sync", "async", "fedavg")), output
    assert "not reach" not in verdict and "undecided" not in verdict, output
    assert "Least traffic to the target: fedavg with" in (tmp_path / "runs/report/report.html").read_text()
    # A report of existing runs does not know how their learning rates were chosen.
    assert set(re.findall(r"\[([a-z-]+)\]", summary)) <= {
        "untuned-learning-rate",
        "too-few-cores",
        "distorted-timing",
    }


def run_documented_script(page: str, directory: Path, path: str) -> subprocess.CompletedProcess[str]:
    """Runs the launch script of a page on a free port, with the programs on `path`."""
    section = (SCRIPT.parents[1] / page).read_text().partition("## Start servers and workers")[2]
    with socket.socket(type=socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        script = section.split("```")[1].removeprefix("sh").replace("7171", str(free.getsockname()[1]))
    environment = os.environ | {"PATH": path}
    return subprocess.run(
        ["bash", "-c", script],
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )


@pytest.mark.ci
@pytest.mark.parametrize("page", [README, GUIDE])
def test_the_documented_script_trains(tmp_path, page):
    done = run_documented_script(page, tmp_path, os.environ["PATH"])
    assert done.returncode == 0 and re.search(r"test accuracy 9\d", done.stdout), done.stderr


@pytest.mark.parametrize(
    ("page", "failing"),
    [
        *itertools.product(
            [README, GUIDE], ["", "plan --mode", "server-0.pem", "worker-0.pem", "worker-1.pem"]
        ),
        (GUIDE, "observer.pem"),
    ],
)
def test_the_documented_script_fails_if_a_process_does(tmp_path, page, failing):
    for name in "windlass", "windlass-ps", "windlass-worker":
        (tmp_path / name).write_text(f'#!/bin/sh\ncase "$*" in *"{failing or "nothing"}"*) exit 9 ;; esac\n')
        (tmp_path / name).chmod(0o755)
    done = run_documented_script(page, tmp_path, f"{tmp_path}:{os.environ['PATH']}")
    assert done.returncode == (9 if failing else 0), done.stderr


@pytest.mark.first(1)
@pytest.mark.parametrize(("send", "number"), [(os.killpg, signal.SIGINT), (os.kill, signal.SIGTERM)])
def test_an_interrupt_stops_every_process(start, send, number):
    cluster = start(*ENDLESS)
    cluster.wait_until_training()
    send(cluster.process.pid, number)
    cluster.finish(130)


@pytest.mark.first(1)
@pytest.mark.parametrize(
    "identity", [pytest.param("server-1.pem", marks=pytest.mark.slow), "worker-1.pem", "observer.pem"]
)
def test_a_failed_process_stops_the_others(start, identity):
    cluster = start(*ENDLESS)
    cluster.wait_until_training()
    (process,) = (pid for pid, command in cluster.processes().items() if identity in command)
    os.kill(process, signal.SIGKILL)
    cluster.finish(128 + signal.SIGKILL)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--mode=sideways"], "sideways"),
        (["--worker-program=/bin/sh"], "built-in"),
        (["--", "python", "train.py"], "built-in"),
    ],
)
def test_bad_flags_start_nothing(start, flags, message):
    cluster = start(*flags)
    assert message in cluster.finish(2)
    assert not cluster.run.exists()


def test_an_existing_run_is_left_alone(start, tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "run/model.safetensors").write_text("trained")
    assert "already exists" in start(*SMALL).finish(2)
    assert (tmp_path / "run/model.safetensors").read_text() == "trained"
