"""Storage that is slower than any process waits for a silent peer, or that the servers do not share."""

import sys

import numpy as np
import pytest
from workspace import Workspace

pytestmark = [pytest.mark.ci, pytest.mark.skipif(sys.platform != "linux", reason="uses LD_PRELOAD and /proc")]

# Delays a server the first few times that it opens a file whose path contains SLOW_PATH.
SLOW_OPEN = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int open64(const char *path, int flags, int mode) {
    static int count;
    if (!strcmp(program_invocation_short_name, "windlass-ps") && strstr(path, SLOW_PATH) && count++ < TIMES) {
        fputs("storage is slow\\n", stderr);
        sleep(SECONDS);
    }
    return ((int (*)(const char *, int, ...))dlsym(RTLD_NEXT, "open64"))(path, flags, mode);
}
"""
# The servers read a script's initial parameters from a checkpoint, as they do when a run resumes.
SCRIPT = """
import numpy as np, windlass
run = windlass.join({"w": np.ones(100_000)})
run.share([run.arrays()[0] + 1], examples=1)
run.finish()
"""
TIMEOUTS = "--connect-timeout 5 --join-timeout 6"


def train(workspace, flags, *, path, times, seconds, code=0):
    (workspace.path / "slow.c").write_text(SLOW_OPEN)
    settings = f'-DSLOW_PATH="{path}"', f"-DTIMES={times}", f"-DSECONDS={seconds}"
    workspace.run("cc", "-shared", "-fPIC", *settings, "-o", "slow.so", "slow.c", "-ldl")
    command = f"windlass train --run-dir run --workers 1 --servers 2 {flags} --".split()
    env = {"LD_PRELOAD": str(workspace.path / "slow.so")}
    done = workspace.run(*command, *workspace.write(SCRIPT), env=env, code=code)
    assert "storage is slow" in (workspace.path / "run/logs/server-0.log").read_text()
    return done


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [pytest.param(0, marks=pytest.mark.slow), 1])
def test_servers_may_read_a_checkpoint_for_longer_than_the_timeouts(workspace, replicas):
    # Server 0 verifies both files, and then each server loads its own.
    done = train(workspace, f"{TIMEOUTS} --replicas {replicas}", path="/shard-", times=3, seconds=7)
    assert "show the progress" not in done.stderr
    assert workspace.summary()["restarts_servers"] == [0, 0]
    np.testing.assert_array_equal(workspace.model()["w"], 2)


def test_a_read_that_hangs_meets_the_stall_timeout(workspace):
    done = train(workspace, f"{TIMEOUTS} --stall-timeout 2", path="/shard-", times=1, seconds=1000, code=5)
    assert "could not reach server-0" in done.stderr


@pytest.mark.slow
def test_the_coordinator_is_not_silent_while_it_writes_the_final_model(workspace):
    done = train(workspace, "--checkpoint-every never", path="model.safetensors", times=1, seconds=33)
    assert "show the progress" not in done.stderr
    assert "has not responded" not in (workspace.path / "run/logs/server-1.log").read_text()
    np.testing.assert_array_equal(workspace.model()["w"], 2)


def test_a_server_that_cannot_see_the_checkpoints_gets_them_from_server_0(workspace):
    for node in without_shared_storage(workspace, "--", *workspace.write(SCRIPT)):
        node.finish()
    np.testing.assert_array_equal(workspace.model()["w"], 2)
    assert not list(workspace.path.glob("node-1/**/shard-*"))


def without_shared_storage(workspace, *arguments):
    """Starts two nodes, on which the path of the checkpoints leads to different directories."""
    flags = "--servers 2 --workers 2 --host 127.0.0.1 --checkpoints /proc/self/cwd"
    nodes = []
    for rank in range(2):
        (workspace.path / f"node-{rank}").mkdir()
        (workspace.path / f"node-{rank}/script.py").symlink_to("../script.py")
        node = workspace.enter_context(Workspace(workspace.path / f"node-{rank}"))
        nodes.append(
            node.start(
                "windlass", "join", "../run", *flags.split(), *arguments, env={"WINDLASS_RANK": str(rank)}
            )
        )
    return nodes
