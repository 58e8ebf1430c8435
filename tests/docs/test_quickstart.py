"""The quickstart works as printed, in an empty directory."""

import contextlib
import json
import os
import re
import signal
import subprocess

import manual
import pytest

pytestmark = pytest.mark.ci


def run(script, directory):
    """Runs a block of shell commands and returns its output. Nothing that it starts outlives it."""
    command = ["bash", "-euo", "pipefail", "-c", script]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, start_new_session=True) as shell:
        try:
            output = shell.communicate(timeout=600)[0].decode()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, f"{script}\n{output}"
    return output


def test_quickstart(tmp_path):
    output = ""
    for block in manual.blocks(manual.ROOT / "docs/quickstart.md"):
        if block.info == "python":
            (tmp_path / "train.py").write_text(block.content)
        elif block.info == "sh":
            output += run(block.content, tmp_path)

    def read(path):
        return json.loads((tmp_path / "runs" / path).read_text())

    resumed = read("2nn-sync-1/summary.json")
    assert resumed["examples"] >= 120_000 and resumed["test_accuracy"] > 0.9
    modes = read("comparison/report.json")["modes"]
    assert [mode["name"] for mode in modes if mode["runs"][0]["at_target"]][:3] == ["sync", "async", "fedavg"]
    assert re.findall(r"^(inside|outside),", output, re.MULTILINE) == ["inside", "outside"]
    # The script trains three times: as a single process, under `train` and under `join`.
    accuracies = [float(text) for text in re.findall(r"^test accuracy: (\S+)$", output, re.MULTILINE)]
    assert len(accuracies) == 3 and min(accuracies) > 0.9
    for name in ("torch", "two-nodes"):
        summary = read(f"{name}/summary.json")
        assert summary["completed"] and summary["workers"] == 2
    assert (tmp_path / "model.pt").exists()
