"""Runs of scripts that a scheduler ends on all nodes at once, and that are resumed."""

import numpy as np
import pytest

pytestmark = pytest.mark.ci

# The outer optimizer only averages, so each step adds 1.5. The first launch trains until it is terminated.
SCRIPT = """
import pathlib, time, numpy as np, windlass
is_resumed = pathlib.Path("resumed").exists()
run = windlass.join({"w": np.zeros(64)})
(w,) = run.arrays()
for step in windlass.steps(200):
    (w,) = run.share([w + 1 + windlass.rank()], examples=1)
    pathlib.Path(f"step-{step}").touch()
    time.sleep(0 if is_resumed else 0.3)
run.finish()
"""
DILOCO = "--servers 1 --mode diloco --sync-every 1 --optimizer sgd --lr 1"


def test_no_worker_misses_a_round_of_diloco(workspace):
    nodes = workspace.join(SCRIPT, f"{DILOCO} --lease 4")
    nodes[0].until((workspace.path / "step-3").exists)
    for node in nodes:
        node.terminate()
    assert "no final checkpoint" not in "".join(node.finish(130).stderr for node in nodes)
    (workspace.path / "resumed").touch()
    first, _ = (node.finish() for node in workspace.join(SCRIPT, DILOCO))
    assert "resuming from checkpoint" in first.stderr
    assert workspace.summary()["worker_pushes"] == [200, 200]
    np.testing.assert_allclose(workspace.model()["w"], 300, rtol=1e-4)


@pytest.mark.first(1)
@pytest.mark.parametrize("flags", [DILOCO, "--servers 1 --mode async"], ids=["diloco", "async"])
def test_a_script_that_cannot_skip_its_steps_resumes_after_its_training(workspace, flags):
    script = workspace.write("""
    import pathlib, time, numpy as np, windlass
    run = windlass.join({"w": np.zeros(64)})
    (w,) = run.arrays()
    for step in range(3):
        (w,) = run.share([w + 1], examples=1)
    print("result", round(run.finish()[0][0], 3))
    if not pathlib.Path("trained").exists():
        pathlib.Path("trained").touch()
        time.sleep(600)
    """)
    launcher = workspace.start(
        "windlass", "train", "--run-dir", "run", "--workers", 1, *flags.split(), "--", *script
    )
    launcher.until((workspace.path / "trained").exists)
    workspace.run("windlass", "checkpoint", "now", "run")
    launcher.terminate()
    launcher.finish(130)
    done = workspace.run("windlass", "train", "--resume", "run", "--", *script)
    assert "result 3.0" in done.stdout
    assert "this training had already finished" in done.stderr
