"""The exit code that tells a scheduler not to retry a run that has diverged."""

import pytest

pytestmark = [
    pytest.mark.ci,
    pytest.mark.parametrize(("flag", "code"), [("", 5), ("--no-retry-on-divergence", 7)]),
]
CLUSTER = "--servers 1 --workers 1"


def test_a_plain_server(workspace, flag, code):
    workspace.run(*f"windlass identities --out ids {CLUSTER}".split())
    workspace.run(*f"windlass plan --out plan.toml --lr 1e6 {CLUSTER}".split())
    flags = f"--identity ids/server-0.pem --plan plan.toml --run-dir run --listen 127.0.0.1:0 {flag}"
    server = workspace.start("windlass-ps", *flags.split())
    server.until(lambda: "listening on " in server.output)
    address = server.output.partition("listening on ")[2].split()[0]
    workspace.start("windlass-worker", "--identity", "ids/worker-0.pem", "--coordinator", address)
    assert "diverged" in server.finish(code).stderr
