"""The exit code that tells a scheduler not to retry a run that has diverged."""

import pytest

pytestmark = [
    pytest.mark.ci,
    pytest.mark.parametrize(("flag", "code"), [("", 5), ("--no-retry-on-divergence", 7)]),
]
CLUSTER = "--servers 1 --workers 1"
# Only the server notices these updates. After a worker's own NaN loss, `join` always exits with 7.
SCRIPT = """
import numpy as np, windlass
windlass.train_clients(lambda arrays, _: ([arrays[0] + np.nan], 1, {}), [np.zeros(4)], clients=2, rounds=20)
"""


def test_join(workspace, flag, code):
    command = f"windlass join run --host 127.0.0.1 {CLUSTER} --mode fedavg {flag} --".split()
    done = workspace.run(*command, *workspace.write(SCRIPT), env={"WINDLASS_RANK": "0"}, code=code)
    assert "diverged" in done.stderr


def test_a_plain_server(workspace, flag, code):
    workspace.run(*f"windlass identities --out ids {CLUSTER}".split())
    workspace.run(*f"windlass plan --out plan.toml --lr 1e6 {CLUSTER}".split())
    flags = f"--identity ids/server-0.pem --plan plan.toml --run-dir run --listen 127.0.0.1:0 {flag}"
    server = workspace.start("windlass-ps", *flags.split())
    server.until(lambda: "listening on " in server.output)
    address = server.output.partition("listening on ")[2].split()[0]
    workspace.start("windlass-worker", "--identity", "ids/worker-0.pem", "--coordinator", address)
    assert "diverged" in server.finish(code).stderr
