"""Three hospitals with different kinds of scripts start their sites once, and take part in three runs."""

import csv
import sys
from pathlib import Path

import numpy as np
import pytest
import trainer_site
from machines import ADDRESSES, HAS_TOOLS, Network
from proxies import CREDENTIALS
from studies import NO_PROXY
from trainer_site import assert_close, load, oracle, validation
from workspace import requires

pytestmark = [
    pytest.mark.slow,
    requires("torch", "transformers", "accelerate", "lightning"),
    pytest.mark.skipif(not HAS_TOOLS, reason="needs root, sshd and nftables"),
]

SERVER, PROXY = f"{ADDRESSES['laptop']}:7171", f"{ADDRESSES['vm0']}:3128"
RUN_PROXY = f"""
import contextlib, signal, proxies
print(proxies.Proxy(contextlib.ExitStack(), "{SERVER}", address="{PROXY}").url, flush=True)
signal.pause()
"""
SCRIPTS = {
    "oslo": [sys.executable, trainer_site.__file__, "plain", 0],
    "lund": [sys.executable, "-m", "windlass", trainer_site.__file__, "transformers", 1],
    "turku": [sys.executable, "-m", "windlass", trainer_site.__file__, "lightning", 2],
}


def test_fedavg_fedadam_and_the_median_are_compared_by_auc(workspace):
    network, root, sites = Network(workspace), workspace.path, []

    def serve(flags=""):
        server = network.laptop.start_as_root("windlass", "serve", "study", *flags.split(), env=NO_PROXY)
        server.until(lambda: "serving" in server.output)
        return server

    def wait(server, condition):
        server.until(lambda: condition() or any(site.poll() is not None for site in sites))
        assert not [site.output for site in sites if site.poll() is not None]

    def complete(server):
        wait(server, lambda: server.poll() is not None)
        server.finish()

    # Lund can reach the organizer only through the proxy.
    network.vms[1].administer(f"ip route add prohibit {ADDRESSES['laptop']}")
    modules = {"PYTHONPATH": str(Path(__file__).parent)}
    proxy = network.vms[0].start_as_root(sys.executable, "-c", RUN_PROXY, env=modules)
    proxy.until(lambda: PROXY in proxy.output)

    workspace.run("windlass", "describe", "--out", "first.safetensors", "--", *SCRIPTS["oslo"])
    flags = f"--init-from first.safetensors --address {SERVER} --sites 3 --quorum 3 --rounds 4 --metric auc"
    server = serve(f"--run fedavg {flags}")
    workspace.run("windlass", "invite", "study", *SCRIPTS)
    (root / "hold-1-12").touch()
    for machine, (name, script) in zip(network.vms, SCRIPTS.items(), strict=True):
        env = NO_PROXY | ({"HTTPS_PROXY": f"http://{CREDENTIALS}@{PROXY}"} if name == "lund" else {})
        command = "windlass", "site", f"{name}.invite", "--all-runs", "--", *script
        sites.append(machine.start_as_root(*command, env=env))

    # The server dies within the third round, and exits after each run.
    wait(server, (root / "held").exists)
    server.kill()
    server.wait()
    (root / "hold-1-12").unlink()
    complete(serve("--run fedavg"))
    complete(serve("--run fedadam --optimizer fedadam --lr 0.05"))
    complete(serve("--run median --aggregate median"))

    first, runs = load(root / "first.safetensors"), ("fedavg", "fedadam", "median")
    models = {run: load(root / f"study/runs/{run}/model.safetensors") for run in runs}
    assert_close(models["fedavg"], oracle(first, range(3), 4)[-1])
    assert_close(models["median"], oracle(first, range(3), 4, is_median=True)[-1])
    assert len({model["out.bias"].item() for model in [first, *models.values()]}) == 4
    for name in SCRIPTS:
        for run in runs:
            assert_close(load(root / name / f"runs/{run}/model.safetensors"), models[run])

    done = workspace.run("windlass", "report", "study", "--metric", "auc", "--out", "report")
    aucs = {run: [validation(models[run], site)["auc"] for site in range(3)] for run in runs}
    rows = csv.DictReader((root / "report/sites.csv").read_text().splitlines())
    assert {
        (row["run"], row["site"]): float(row["value"])
        for row in rows
        if (row["metric"], row["is_final"]) == ("auc", "true")
    } == pytest.approx({(run, name): aucs[run][site] for run in runs for site, name in enumerate(SCRIPTS)})
    for run in runs:
        assert f"{np.average(aucs[run], weights=[30, 32, 34]):.4f}" in done.stdout
