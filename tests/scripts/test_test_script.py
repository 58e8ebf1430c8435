"""scripts/test.sh runs every step, and reports failures and skips. Its tools are stand-ins here."""

import os
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
# Logs the call. It fails if the call matches the pattern $FAIL, and hangs if it matches $HANG.
STAND_IN = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"$CALLS"
case "$call" in
    $FAIL) exit 1 ;;
    $HANG) : >"$CALLS.hanging" && exec sleep 600 ;;
    pytest*tests/docs*) echo "$PYTEST_OUTPUT" ;;
esac
"""
TOOLS = ["cargo", "cc", "git", "ip", "unshare", "timeout", "apt-get", "python3"]
TOOLS += ["shellcheck", "chromium", "slurmctld", "munged"]
INSTALLED = [f"python/bin/{name}" for name in ("python", "pip", "pytest", "ruff", "mypy")]
INSTALLED += ["clusters/bin/python", "clusters/bin/pip", "simulation/hunt"]


class Clone:
    """A copy of the scripts in which every tool is a stand-in."""

    def __init__(self, root: Path) -> None:
        self.root = root
        shutil.copytree(ROOT / "scripts", root / "scripts")
        for path in [*(f"bin/{name}" for name in TOOLS), *(f"target/{name}" for name in INSTALLED)]:
            self.write(path, STAND_IN).chmod(0o755)
        self.write("tests/python/requirements.txt", "pytest\n")
        for name in "first/main", "memory", "hosts":
            self.write(f"tests/process/tests/{name}.rs", "")
        self.write("tests/released/tests/second.rs", "")

    def write(self, name: str, text: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def start(self, *arguments: str, prefix: tuple[str, ...] = (), **variables: str) -> subprocess.Popen[str]:
        bash = shutil.which("bash")
        environment = {"PATH": f"{self.root}/bin:{os.defpath}", "CALLS": f"{self.root}/calls", **variables}
        return subprocess.Popen(
            [*prefix, bash, self.root / "scripts/test.sh", *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *arguments: str, **options) -> tuple[int, dict[str, list[str]]]:
        """Returns the exit code, and the names in the summary by their result."""
        process = self.start(*arguments, **options)
        try:
            output, _ = process.communicate(timeout=120)
        finally:
            process.terminate()
        print(output)
        results = {"passed": [], "skipped": [], "FAILED": []}
        for result, name in re.findall(r"^(passed|skipped|FAILED) +(.{44})", output, re.MULTILINE):
            results[result].append(name.strip())
        return process.returncode, results

    def calls(self) -> str:
        return (self.root / "calls").read_text()


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


def parts(names):
    return {name.split(":")[0] for name in names} - {"setup", "build"}


def test_every_part_runs_by_default_also_under_nohup(clone):
    code, results = clone.run(prefix=("nohup",), CI="true")
    assert (code, results["skipped"], results["FAILED"]) == (0, [], [])
    assert parts(results["passed"]) == {"lint", "rust", "python", "clusters"}
    calls = clone.calls()
    assert calls.count("cargo build") == 1
    for binary in "--test first\n", "--test second\n", "--test=memory", "--test hosts -- --include-ignored":
        assert calls.count(binary) == 1


@pytest.mark.parametrize("chosen", [["lint"], ["rust"], ["python"], ["clusters"], ["lint", "python"]])
def test_only_the_chosen_parts_run(clone, chosen):
    code, results = clone.run(*chosen)
    assert code == 0 and parts(results["passed"]) == set(chosen)


@pytest.mark.parametrize(
    ("call", "failed"),
    [
        ("cargo fmt*", ["lint: rustfmt"]),
        ("cargo test*--test first", ["rust: process test first", "rust: process tests"]),
        ("cargo test --profile simulation*", ["rust: cores and simulated clusters"]),
        ("pytest*tests/python", ["python: tests/python"]),
    ],
)
def test_a_failure_hides_no_other_result(clone, call, failed):
    _, healthy = clone.run()
    code, results = clone.run(FAIL=call)
    assert (code, results["FAILED"]) == (1, failed)
    assert set(results["passed"]) == set(healthy["passed"]) - set(failed)
    assert clone.calls().count("--test second\n") == 2


def test_a_step_fails_at_its_first_failing_command(clone):
    code, results = clone.run("python", FAIL="python -m hatchling*")
    assert (code, results["FAILED"]) == (1, ["python: build and install the wheel"])
    assert results["skipped"] == ["python: all tests"] and "\npytest" not in clone.calls()


def test_a_failed_build_skips_only_what_needs_it(clone):
    code, results = clone.run(FAIL="cargo build*")
    assert (code, results["FAILED"]) == (1, ["build: programs"])
    assert parts(results["skipped"]) == {"rust", "python", "clusters"}
    assert {"lint: Ruff", "rust: cores and simulated clusters"} <= set(results["passed"])


@pytest.mark.parametrize(
    ("variables", "skipped"),
    [
        ({"FAIL": "unshare*"}, {"rust", "clusters"}),
        ({"PYTEST_OUTPUT": "SKIPPED [1] test_page.py:7: needs a browser"}, {"python"}),
    ],
)
def test_a_skip_is_reported_and_fails_only_in_ci(clone, variables, skipped):
    code, results = clone.run(**variables)
    assert code == 0 and parts(results["skipped"]) == skipped
    assert clone.run(CI="true", **variables)[0] == 1


def test_an_unknown_argument_is_rejected(clone):
    assert clone.run("pyhton")[0] == 2
    assert not (clone.root / "calls").exists()


def test_a_signal_stops_the_running_step(clone):
    process = clone.start("lint", HANG="cargo clippy*")
    hanging, deadline = clone.root / "calls.hanging", time.monotonic() + 120
    while not hanging.exists():
        assert process.poll() is None and time.monotonic() < deadline
        time.sleep(0.05)
    process.send_signal(signal.SIGTERM)
    # The step inherits the pipe, so the output ends only when the step has exited too.
    process.communicate(timeout=120)
    assert process.returncode == 130
