"""Tests that a sync run of `--model mf` has the same result on any number of shards and after failures."""

import os
import signal

import pytest
from ratings import TRAIN, Export, generate, train, write
from watching import children
from workspace import Workspace

pytestmark = pytest.mark.ci

# Many users have a single rating, so rows are created throughout the first epoch.
ROWS = [(user + 100 * (n % 40), item, rating) for n, (user, item, rating) in enumerate(generate()[0])]
FLAGS = "--data ratings.csv --workers 2 --batch-size 8 --epochs 2"
# The workers sleep for 15 s in all, which leaves time to interrupt them.
SLOWLY = "--step-time const:50ms --checkpoint-every 20steps"


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    with Workspace(tmp_path_factory.mktemp("mf")) as workspace:
        write(workspace.path / "ratings.csv", ROWS)
        return train(workspace, "run", f"{FLAGS} --servers 1").bits()


@pytest.fixture(autouse=True)
def data(workspace):
    write(workspace.path / "ratings.csv", ROWS)


def start_until_checkpoint(workspace, flags=""):
    run = workspace.start(*TRAIN, "--run-dir", "run", *f"{FLAGS} {SLOWLY} {flags}".split())
    run.until(lambda: workspace.events("checkpoint"))
    return run


def kill(run, name):
    os.kill(children(run, f"{name}.pem")[0], signal.SIGKILL)


@pytest.mark.parametrize(
    "shards",
    [
        pytest.param("--servers 2", marks=pytest.mark.slow),
        pytest.param("--servers 5", marks=pytest.mark.slow),
        "--servers 1 --shards-per-server 5",
    ],
)
def test_any_number_of_shards(workspace, expected, shards):
    assert train(workspace, "run", f"{FLAGS} {shards}").bits() == expected


def test_a_worker_and_a_server_are_killed(workspace, expected):
    run = start_until_checkpoint(workspace)
    kill(run, "worker-1")
    saved = len(workspace.events("checkpoint"))
    run.until(lambda: len(workspace.events("checkpoint")) > saved + 1)
    kill(run, "server-1")
    run.finish()
    assert workspace.summary()["restarts"][1] and workspace.events("restored")[-1]["checkpoint"]
    assert Export(workspace.path / "run").bits() == expected


@pytest.mark.slow
@pytest.mark.parametrize("server", ["server-0", "server-1"])
def test_a_standby_takes_over(workspace, expected, server):
    run = start_until_checkpoint(workspace, "--replicas 1")
    run.until(lambda: len(workspace.events("replicated")) >= 2)
    kill(run, server)
    run.finish()
    assert workspace.events("went on") and not workspace.events("restored")
    assert Export(workspace.path / "run").bits() == expected


@pytest.mark.slow
def test_a_checkpoint_is_exported_and_resumed_on_more_servers(workspace, expected):
    run = start_until_checkpoint(workspace)
    run.send_signal(signal.SIGINT)
    run.finish(130)
    workspace.run("windlass", "checkpoint", "export", "run", "--to", "run/early.safetensors")
    assert workspace.run("windlass", "eval", "run/early.safetensors").stdout.startswith("test RMSE")
    workspace.run("windlass", "train", "--resume", "run", "--servers", 3)
    assert workspace.summary()["shards"] == 3 and workspace.events("restored")[-1]["checkpoint"]
    assert Export(workspace.path / "run").bits() == expected


def test_two_nodes_join(workspace, expected):
    command = ["windlass", "join", "run", "--host", "127.0.0.1", "--model", "mf:4", *FLAGS.split()]
    for node in [workspace.start(*command, env={"WINDLASS_RANK": rank}) for rank in "01"]:
        node.finish()
    assert Export(workspace.path / "run").bits() == expected
    assert "is complete" in workspace.run(*command, env={"WINDLASS_RANK": "0"}).stdout
