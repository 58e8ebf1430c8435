"""Jobs on `--hosts` whose command ends or goes offline."""

import os
import re
import signal
import time

import pytest
from hosted_script import MARKS, PYTHON, model, network_with_script, start_slowly
from workspace import until

pytestmark = MARKS


@pytest.fixture
def network(workspace):
    return network_with_script(workspace)


def hurry(network):
    (network.vms[0].home / "slow").unlink()


@pytest.mark.slow
def test_a_detached_comparison_outlives_its_command_and_has_the_model_of_an_attached_run(network):
    command = f"compare --modes sync,async --no-baselines --out out --detach {PYTHON}"
    first = start_slowly(network, command)
    second = network.start(command)
    assert "another command has attached" in first.finish(6).stderr
    second.until(lambda: "training\n" in second.output)
    os.killpg(second.pid, signal.SIGINT)
    assert "the job continues" in second.finish(130).stderr
    third = network.start(command)
    third.until(lambda: "training\n" in third.output)
    network.laptop.crash()
    hurry(network)
    network.assert_nothing_is_left()
    assert not (network.home / "out").exists()

    done = network.start(command).finish()
    assert done.stdout.count("training\n") == 2 and "Report: out/report.html" in done.stdout
    assert (network.home / "out/report.html").exists()
    assert not list(network.vms[0].home.glob(".windlass/.jobs/*"))
    network.start(f"train --name attached {PYTHON}").finish()
    assert model(network.home / "out/runs/sync-1") == model(network.home / "runs/attached")


def test_a_detached_job_can_be_stopped_and_resumed(network):
    stop = f"train --name a --detach --stop {PYTHON}"
    assert "vm0 has no detached job" in network.start(stop).finish(2).stderr
    start_slowly(network, f"train --name a --detach {PYTHON}").kill()
    assert re.search("resume with: .* --detach", network.start(stop).finish().stderr)
    network.assert_nothing_is_left()
    hurry(network)
    done = network.start(f"train --resume runs/a --detach {PYTHON}").finish()
    assert re.search(r"resuming from checkpoint \d+, after", done.stderr)


def test_the_other_hosts_stop_when_the_first_one_dies(network):
    command = f"train --detach {PYTHON}"
    start_slowly(network, command).kill()
    network.vms[0].crash()
    network.assert_nothing_is_left()
    done = network.start(command).finish(4)
    assert "training\n" in done.stdout and "lost the connection to vm0" in done.stderr


@pytest.mark.slow
def test_a_command_replaces_a_connection_that_has_fallen_silent(network):
    process = start_slowly(network, f"train --name a {PYTHON}")
    (ssh,) = (pid for pid, line in network.laptop.processes().items() if re.match("ssh .* vm0 ", line))
    os.kill(ssh, signal.SIGSTOP)
    hurry(network)
    done = process.finish()
    assert done.stdout.count("training\n") == 1 and "connects again" in done.stderr
    assert model(network.home / "runs/a")
    network.assert_nothing_is_left()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "seconds", "survives"), [("", 60, True), ("", 100, False), ("--detach", 300, True)]
)
def test_the_laptop_goes_offline(network, flag, seconds, survives):
    network.laptop.write({"train.py": (network.home / "train.py").read_text().replace("0.5 * (", "3 * (")})
    command = f"compare --modes sync --no-baselines --out out {flag} {PYTHON}"
    process = start_slowly(network, command)
    chains = (f"chain {n}_ {{ type filter hook {n} priority 0; policy drop; }};" for n in ("input", "output"))
    network.laptop.administer(f"nft 'table inet offline {{ {' '.join(chains)} }}'")
    time.sleep(seconds)
    if not survives:
        until(lambda: not any("train.py" in line for vm in network.vms for line in vm.processes().values()))
    network.laptop.administer("nft flush ruleset")
    hurry(network)
    process.finish(0 if seconds <= 60 else 4)
    if flag:
        assert "attached to the job" in network.start(command).finish().stderr
    assert (network.home / "out/report.html").exists() == survives
    network.assert_nothing_is_left()
