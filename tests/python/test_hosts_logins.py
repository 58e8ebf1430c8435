"""Logins to hosts that lack Windlass, or have other shells and SSH settings."""

import json
import os
import re
import shutil
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest
from hosted_script import MARKS, MODEL, PYTHON, network_with_script
from machines import PROGRAMS, SETUP

pytestmark = MARKS


@pytest.fixture
def network(workspace):
    return network_with_script(workspace)


def add_program(machine, name, script):
    machine.write({f"bin/{name}": f"#!/bin/sh\n{script}\n"})
    (machine.home / "bin" / name).chmod(0o755)


def test_hosts_get_this_build_once_whatever_else_they_have(network):
    add_program(network.vms[1], "windlass", "echo windlass 0.0.9")
    for vm in network.vms[:2]:
        # This Python has only NumPy.
        add_program(vm, "python", f'exec {Path(sys.executable).resolve()} -S "$@"')
        (vm.home / "packages").mkdir()
        for package in Path(np.__file__).parents[1].glob("numpy*"):
            (vm.home / "packages" / package.name).symlink_to(package)

    def run(command):
        options = {"hosts": "--hosts vm0,vm1 --env PYTHONPATH=/run/home/packages", "setup": "PATH=~/bin"}
        return network.start(command, **options).finish().stderr

    assert sorted(re.findall(r"(vm\d) lacks this build", run(f"train {MODEL}"))) == ["vm0", "vm1"]
    sent = network.laptop.bytes_sent("lan")
    assert "lacks" not in run(f"train {PYTHON}")
    assert network.laptop.bytes_sent("lan") - sent < 1_000_000
    created = {path.name for path in network.vms[1].home.iterdir()}
    assert created == {".ssh", "bin", "packages", ".windlass"}
    network.assert_nothing_is_left()


@pytest.mark.slow
def test_a_host_with_another_platform_needs_a_wheel(network):
    add_program(network.vms[0], "uname", '[ "$1" = -m ] && echo other || echo Linux other')

    def start(flags=""):
        return network.start(f"train {MODEL} {flags}", hosts="--hosts vm0", setup="PATH=~/bin")

    assert re.search("(?s)vm0 runs Linux other, but .*--remote-wheel", start().finish(3).stderr)
    wheel = network.home / "windlass_ps-0.1.0-cp311-abi3-linux_other.whl"
    network.laptop.write({wheel.name: "damaged"})
    assert "could not unpack" in start(f"--remote-wheel {wheel.name}").finish(3).stderr
    with zipfile.ZipFile(wheel, "w") as archive:
        for name in "windlass", "windlass-ps", "windlass-worker":
            archive.writestr(f"windlass_ps-0.1.0.data/scripts/{name}", "#!/bin/sh\necho windlass 0.0.9")
    assert "it is windlass 0.0.9, but" in start(f"--remote-wheel {wheel.name}").finish(6).stderr
    shutil.copyfile(os.environ["WINDLASS_TEST_WHEEL"], wheel)
    start(f"--remote-wheel {wheel.name}").finish()


def test_many_hosts_behind_a_jump_host_with_settings_for_interactive_logins(network):
    names = [f"node{number}" for number in range(14)]
    config = [f"Host {name}\nHostName vm{1 + n % 2}\nProxyJump vm0" for n, name in enumerate(names)]
    config += ["Host node*", "RequestTTY yes", "RemoteCommand tmux new -A"]
    config += ["LocalForward 6006 localhost:6006", "ExitOnForwardFailure yes"]
    network.laptop.write({".ssh/config": "\n".join(config)})
    network.start(f"train {MODEL} --workers 1", hosts=f"--hosts {','.join(names)}").finish()
    assert "MaxStartups" not in network.vms[0].sshd.output


@pytest.mark.slow
def test_the_setup_runs_in_each_login_shell(network):
    value, quoted = "it's \\ here!", r"""'it'\''s '\\' here'\!"""
    for vm, shell in zip(network.vms, ["bash", "fish", "tcsh"], strict=True):
        vm.set_shell(shutil.which(shell) or pytest.skip(f"needs {shell}"))
    # `conda init` defines its command after the line at which this file returns for other shells.
    bashrc = f'[[ $- == *i* ]] || return\nread\nconda() {{ {SETUP} TOKEN="$1"; }}'
    network.vms[0].write({".bashrc": bashrc})
    fish = f"function conda; set -gx PATH {PROGRAMS} $PATH; set -gx TOKEN $argv; end"
    network.vms[1].write({".config/fish/config.fish": fish})
    network.vms[2].write({".cshrc": f"alias conda 'setenv PATH {PROGRAMS}:$PATH; setenv TOKEN'\n"})
    done = network.start(f"train --name a {PYTHON}", setup=f"conda {quoted}").finish()
    assert "lacks" not in done.stderr
    for rank in range(3):
        assert json.dumps(value) in (network.home / f"runs/a/logs/worker-{rank}.log").read_text()
