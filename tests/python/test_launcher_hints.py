"""What the launcher tells a script's user: hints that fit the entry point, and warnings that have names."""

import json
import socket
import sys

import pytest
from workspace import requires

JOINS = """
import numpy as np, windlass
run = windlass.join({"w": np.zeros(2)}, evaluate=lambda arrays: 0.5)
run.share([np.ones(2)], examples=1)
run.finish()
"""

SPAWNS = """
import os, sys, torch.distributed as dist, torch.multiprocessing as mp
def train(rank):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=sys.argv[1])
    dist.init_process_group("gloo", rank=rank, world_size=1)
    dist.destroy_process_group()
if __name__ == "__main__":
    mp.spawn(train)
"""


def ignoring(names):
    return {"WINDLASS_IGNORE_WARNINGS": names}


def test_a_correct_script_trains_quietly_with_a_long_tmpdir(workspace):
    directory = workspace.path / ("long" * 30)
    directory.mkdir()
    command = ["windlass", "train", "--workers", 2, "--run-dir", "run", "--", *workspace.write(JOINS)]
    errors = workspace.run(*command, env={"TMPDIR": str(directory)}).stderr
    assert "warning:" not in errors and "exact" not in errors
    assert workspace.summary()["test_accuracy"] == 0.5
    assert not list(directory.glob("windlass-*"))


def test_a_name_silences_its_warning_and_hint(workspace):
    warns = r"windlass._runtime._launcher.launcher().warn('same [identical-batches]\nhint: partition')"
    script = workspace.write(JOINS.replace("run.finish()", f"{warns}\nrun.finish()"))
    command = ["windlass", "train", "--workers", 1, "--evaluate-every", 1000, "--", *script]
    errors = workspace.run(*command, env=ignoring("rare")).stderr
    assert "[rare-evaluation]\nhint: " in errors and "[identical-batches]\nhint: " in errors
    errors = workspace.run(*command, env=ignoring("rare-evaluation, identical-batches")).stderr
    assert "warning:" not in errors and "hint:" not in errors


def test_a_report_saves_the_warnings_that_it_does_not_print(workspace):
    workspace.train(JOINS, "--workers 1")
    command = ["windlass", "report", "run", "--out", "out"]
    log, summary = workspace.path / "run/logs/worker-0.log", workspace.summary()
    milestone = {"at_us": 0, "event": "milestone", "worker": 0, "reached": "identical batches"}
    events = (workspace.path / "run/events.jsonl").read_text()
    (workspace.path / "run/events.jsonl").write_text(events + json.dumps(milestone) + "\n")
    assert "[identical-batches]" in workspace.run(*command).stdout
    # A run of 0.2.0 has neither that event nor `seconds`.
    (workspace.path / "run/events.jsonl").write_text(events)
    (workspace.path / "run/summary.json").write_text(json.dumps(summary | {"seconds": None}))
    for line in ["all workers computed the same first gradient", "any text [identical-batches]"]:
        log.write_text(f"warning: {line}\n")
        assert "[identical-batches]" in workspace.run(*command).stdout
    assert "[identical-batches]" not in workspace.run(*command, env=ignoring("identical-batches")).stdout
    assert any("[identical-batches]" in text for text in workspace.json("out/report.json")["warnings"])


@pytest.mark.slow
@requires("torch")
@pytest.mark.parametrize(
    ("module", "workers", "problem"),
    [
        ([], 2, "EADDRINUSE"),
        pytest.param(["-m", "windlass"], 1, "without joining", marks=pytest.mark.slow),
        pytest.param([], 1, "without joining", marks=pytest.mark.slow),
        pytest.param(["-m", "windlass"], 2, "EADDRINUSE", marks=pytest.mark.slow),
    ],
)
def test_a_script_with_mp_spawn_gets_the_hint_for_it(workspace, module, workers, problem):
    _, script = workspace.write(SPAWNS)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1] if problem == "EADDRINUSE" else 0
        command = ["windlass", "train", "--workers", workers, "--", sys.executable, *module, script, port]
        result = workspace.run(*command, code=None)
    hint = result.stderr.splitlines()[-1]
    assert result.returncode != 0 and problem in result.stderr
    assert "`mp.spawn`" in hint and ("-m windlass" in hint) != bool(module)
