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
    *"-m pytest"*) echo "$PYTEST_OUTPUT" ;;
    "python3 -m venv"*) mkdir -p "$3/bin" && cp "$0" "$3/bin/python" ;;
    "uname -sm") echo Linux x86_64 ;;
    qemu-aarch64*) printf %s "$ARM_OUTPUT" ;;
    cluster.sh*) mkdir "$1" && windlass-worker --identity worker-0.pem >"$1/model.safetensors" ;;
    timeout*scripts/cluster.sh*) shift && exec "$@" ;;
    "cargo nextest"*) echo "$NEXTEST_OUTPUT" >&2 ;;
esac
"""
TOOLS = ["cargo", "cargo-nextest", "cc", "git", "tar", "ip", "unshare", "timeout", "apt-get", "python3"]
TOOLS += ["shellcheck", "chromium", "slurmctld", "munged", "python3.15"]
TOOLS += ["uname", "rustup", "cargo-zigbuild", "qemu-aarch64"]
INSTALLED = [f"python/bin/{name}" for name in ("python", "pip", "ruff", "lint-imports", "mypy")]
INSTALLED += ["clusters/bin/python", "clusters/bin/pip", "debug/hunt", "debug/windlass-worker"]
INSTALLED += ["newest/bin/python", "newest/bin/python3.15"]


class Clone:
    """A copy of the scripts in which every tool is a stand-in."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.script = "scripts/test.sh"
        for directory in "scripts", ".ci":
            shutil.copytree(ROOT / directory, root / directory)
        for path in [*(f"bin/{name}" for name in TOOLS), *(f"target/{name}" for name in INSTALLED)]:
            self.write(path, STAND_IN).chmod(0o755)
        for path in ".ci/install-packages", "scripts/test-s3.sh", "tests/released/6527de78/study.sh":
            self.write(path, STAND_IN)
        self.write("scripts/cluster.sh", STAND_IN)

    def write(self, name: str, text: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def start(self, *arguments: str, prefix: tuple[str, ...] = (), **variables: str) -> subprocess.Popen[str]:
        bash = shutil.which("bash")
        environment = {"PATH": f"{self.root}/bin:{os.defpath}", "CALLS": f"{self.root}/calls", **variables}
        environment["QEMU_LD_PREFIX"] = str(self.root)
        return subprocess.Popen(
            [*prefix, bash, self.root / self.script, *arguments],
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
        self.output = output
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


QUICK = {"lint", "rust", "hunt", "python"}
CI = QUICK | {"newest", "clusters"}
ALL = CI | {"mutations", "sweeps", "s3", "pytorch", "upgrade", "macos", "arm"}


@pytest.mark.parametrize(("flags", "expected"), [([], QUICK), (["--ci"], CI), (["--all"], ALL)])
def test_every_part_of_a_tier_runs_also_under_nohup(clone, flags, expected):
    code, results = clone.run(*flags, prefix=("nohup",), CI="true")
    assert (code, results["skipped"], results["FAILED"]) == (0, [], [])
    assert parts(results["passed"]) == expected
    calls = clone.calls()
    assert "apt-get" not in calls and "target/release" not in calls
    assert all("--target-dir" in call for call in calls.splitlines() if "--release" in call)


def test_the_quick_tier_builds_once_and_needs_no_root(clone):
    assert clone.run(FAIL="unshare*", CI="true")[0] == 0
    assert clone.calls().count("cargo build") == 1 and "requirements-ci" not in clone.calls()


def test_ci_runs_the_quick_tier_before_it_installs_packages_and_repeats_no_test(clone):
    clone.script = ".ci/run"
    assert clone.run(FAIL="cargo fmt*")[0] == 1
    quick, rest = clone.calls().split("\ninstall-packages")
    for call in "-- --skip ci:: --skip slow::", "--seeds 0..200", "ruff check":
        assert call in quick and call not in rest
    for call in "-- ci:: --skip slow:: --include-ignored", "--seeds 200..600", "--ci -m ci", "cargo clippy":
        assert call in rest and call not in quick


def test_timing_tests_run_alone_without_nextest(clone):
    (clone.root / "bin/cargo-nextest").unlink()
    assert clone.run("--ci", "rust")[0] == 0
    *parallel, alone = re.findall(r"^cargo test .* -- (.*)$", clone.calls(), re.MULTILINE)
    assert len(parallel) == 2 and all("--skip ci::timing::" in call for call in parallel)
    assert alone == "--test-threads 1 ci::timing::"


@pytest.mark.parametrize("chosen", [*([part] for part in sorted(ALL)), ["lint", "python"]], ids=" ".join)
def test_only_the_chosen_parts_run(clone, chosen):
    code, results = clone.run("--all", *chosen, CI="true")
    assert code == 0 and parts(results["passed"]) == set(chosen)


@pytest.mark.parametrize(
    ("call", "failed"),
    [
        ("cargo fmt*", ["lint: rustfmt"]),
        ("cargo nextest*--skip ci::*", ["rust: quick tier"]),
        ("cargo clippy*", ["lint: Clippy"]),
        ("*-m pytest*", ["python: pytest", "newest: pytest"]),
    ],
)
def test_a_failure_hides_no_other_result(clone, call, failed):
    _, healthy = clone.run("--ci")
    code, results = clone.run("--ci", FAIL=call)
    assert (code, set(results["FAILED"])) == (1, set(failed))
    assert set(results["passed"]) == set(healthy["passed"]) - set(failed)


def test_a_step_fails_at_its_first_failing_command(clone):
    code, results = clone.run("python", FAIL="python -m hatchling*")
    assert (code, results["FAILED"]) == (1, ["build: the wheel"])
    assert results["skipped"] == ["python: pytest"] and "-m pytest" not in clone.calls()


def test_a_failed_build_skips_only_what_needs_it(clone):
    code, results = clone.run("--ci", FAIL="cargo build*")
    assert (code, results["FAILED"]) == (1, ["build: workspace"])
    assert parts(results["skipped"]) == CI - {"lint"}
    assert {"lint: Ruff", "lint: Clippy"} <= set(results["passed"])


@pytest.mark.parametrize(
    ("variables", "skipped"),
    [
        ({"FAIL": "unshare*"}, {"rust", "clusters"}),
        ({"PYTEST_OUTPUT": "SKIPPED [1] test_page.py:7: needs a browser"}, {"python", "newest"}),
    ],
)
def test_a_skip_is_reported_and_fails_only_in_ci(clone, variables, skipped):
    code, results = clone.run("--ci", **variables)
    assert code == 0 and parts(results["skipped"]) == skipped
    assert clone.run("--ci", CI="true", **variables)[0] == 1


def test_a_different_model_on_arm_fails(clone):
    code, results = clone.run("--all", "arm", ARM_OUTPUT="other parameters")
    assert code == 1 and [name.split()[1] for name in sorted(results["FAILED"])] == ["FedAvg", "sync"]


def test_cross_builds_fall_back_on_micromamba_or_are_skipped(clone):
    code, results = clone.run("--all", "macos", "arm", FAIL="rustup*")
    assert (code, parts(results["skipped"])) == (0, {"macos", "arm"})
    clone.write("bin/micromamba", STAND_IN).chmod(0o755)
    assert clone.run("--all", "macos", "arm", FAIL="rustup*", CI="true")[0] == 0
    assert "rust-src" in clone.calls()


def test_the_slowest_tests_of_both_languages_are_listed_first(clone):
    nextest = "        PASS [   9.500s] (1/2) crate::it fast\n        PASS [ 100.000s] (2/2) crate::it slow"
    clone.run(NEXTEST_OUTPUT=nextest, PYTEST_OUTPUT="20.00s call     test_a.py::test_b[c d]")
    assert re.findall(r"^ +([0-9.]+) s +(.*)$", clone.output, re.MULTILINE) == [
        ("100.0", "crate::it slow"),
        ("20.0", "test_a.py::test_b[c d]"),
        ("9.5", "crate::it fast"),
    ]


@pytest.mark.parametrize("arguments", ["pyhton", "clusters", "--ci s3", "--skip-quick", "--all --skip-quick"])
def test_an_unknown_argument_is_rejected(clone, arguments):
    assert clone.run(*arguments.split())[0] == 2
    assert not (clone.root / "calls").exists()


def test_a_signal_stops_the_running_step(clone):
    process = clone.start("lint", HANG="ruff check*")
    hanging, deadline = clone.root / "calls.hanging", time.monotonic() + 120
    while not hanging.exists():
        assert process.poll() is None and time.monotonic() < deadline
        time.sleep(0.05)
    process.send_signal(signal.SIGTERM)
    # The step inherits the pipe, so the output ends only when the step has exited too.
    process.communicate(timeout=120)
    assert process.returncode == 130
