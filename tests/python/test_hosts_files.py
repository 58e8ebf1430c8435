"""What `--hosts` copies in each direction. The hosts are directories of this machine."""

import os
import re
import shlex
import shutil

import pytest
from interpreters import python_for
from workspace import Workspace, requires

# Stands in for ssh, with a home directory for each host.
SSH = """#!/usr/bin/env bash
[[ " $* " != *" -G "* ]] || exit 0
export HOME=$(dirname "$0")/${*: -2:1}
mkdir -p "$HOME" && cd "$HOME" && exec bash -c "${!#}"
"""
TRAINING = """
import os, shutil, time, numpy as np, windlass
run = windlass.join({"w": np.zeros(4, np.float32)})
run.share(run.arrays(), examples=1)
run.finish()
"""
TABLE = "a,b,label\n" + "".join(f"{n % 2},{n},{'xy'[n % 2]}\n" for n in range(40))


class Project:
    """A working directory with a script and a set of identities."""

    def __init__(self, workspace: Workspace):
        self.workspace, self.path = workspace, workspace.path / "project"
        self.write({"../ssh": SSH}, 0o700)
        self.write({"train.py": TRAINING})
        self.start("identities --out ids --servers 1 --workers 1").finish()
        self.key = (self.path / "ids/worker-0.pem").read_text()

    def write(self, files, mode=0o644):
        for name, text in files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_text(text)
            (self.path / name).chmod(mode)

    def start(self, command):
        root = self.workspace.path
        env = {"HOME": str(root / "laptop"), "WINDLASS_SSH": str(root / "ssh")}
        return self.workspace.start("env", "-C", self.path, "windlass", *shlex.split(command), env=env)

    def train(self, arguments="-- python train.py", hosts="--hosts vm0", code=0):
        return self.start(f"train {hosts} {arguments}").finish(code).stderr

    def copied(self, host="vm0"):
        """The mode of each file that a host has, without its runs and Windlass's own files."""
        (copy,) = (self.workspace.path / host).glob(f".windlass/*{self.path.resolve()}")
        files = {str(file.relative_to(copy)): file for file in copy.rglob("*") if file.is_file()}
        own = re.compile(r"runs/|\.windlass-(copied|received)")
        return {name: file.stat().st_mode & 0o777 for name, file in files.items() if not own.match(name)}


@pytest.fixture
def project(workspace):
    umask = os.umask(0o022)
    workspace.callback(os.umask, umask)
    return Project(workspace)


def left_out(errors, direction):
    (line,) = re.findall(f"not copied {direction} the hosts: (.*)", errors)
    return {reason: set(names.split(", ")) for names, reason in re.findall(r"(?:^|; )(.*?) \((.*?)\)", line)}


UNEDITED = """
import os, time, torch
if not os.path.exists("data/rows"):
    print("downloading")
    os.mkdir("data")
    with open("data/rows", "w") as file:
        time.sleep(0.5)
        file.write("rows")
assert open("data/rows").read() == "rows"
os.system("sh unpack.sh")
assert open("data/unpacked").read() == "once"
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for batch in torch.utils.data.DataLoader(torch.ones(8, 2)):
    model(batch).sum().backward()
    optimizer.step()
torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.ci
@requires("torch")
def test_the_first_worker_of_each_host_prepares_its_disk_for_an_unedited_script(project):
    project.write({"train.py": UNEDITED, "unpack.sh": "printf once >> data/unpacked"})
    python = python_for(UNEDITED)
    project.train(f"--workers 4 --run-dir runs/a -- {python} -m windlass train.py", "--hosts vm0:2,vm1:2")
    logs = [(project.path / f"runs/a/logs/worker-{worker}.log").read_text() for worker in range(4)]
    assert ["downloading" in log for log in logs] == [True, False, True, False]
    prepared = {"train.py", "unpack.sh", "data/rows", "data/unpacked"}
    assert [set(project.copied(host)) for host in ("vm0", "vm1")] == [prepared | {"model.pt"}, prepared]


def test_a_script_gets_its_files_with_their_modes_but_no_secret_that_it_does_not_name(project):
    data = {"points/curves.csv": "1,2", "points/plan.toml": "a = 1", "points/logs/a": ""}
    project.write(data | {"oslo.invite": project.key, "../outside/x": "", "closed/x": ""})
    project.write({".gitignore": "*.bin", "big.bin": "", ".env": ""})
    project.write({"credentials.json": "", "named.json": "", "named.pem": project.key}, 0o600)
    project.write({"tool.sh": ""}, 0o775)
    (project.path / "closed").chmod(0o700)
    for link, target in ("far", "../outside"), ("far.txt", "../outside/x"), ("near.csv", "points/curves.csv"):
        (project.path / link).symlink_to(target)
    errors = project.train("-- python train.py named.json --key=named.pem")
    ordinary = dict.fromkeys([*data, "train.py", "near.csv"], 0o644)
    assert project.copied() == ordinary | {"named.json": 0o600, "named.pem": 0o600, "tool.sh": 0o775}
    found = left_out(errors, "to")
    assert found.pop("private keys") >= {"oslo.invite", "ids/worker-0.pem"}
    assert found == {
        "owner-only": {"credentials.json", "closed/x"},
        "links": {"far", "far.txt"},
        "ignored": {"big.bin"},
        "hidden": {".env"},
    }
    assert "from the hosts" not in errors

    # Keys and newly owner-only files are taken back, and a new host gets no secret that was named earlier.
    project.write({".windlassignore": "!/far\n!*.invite"})
    (project.path / "near.csv").unlink()
    (project.path / "tool.sh").chmod(0o700)
    (project.path / "train.py").chmod(0o640)
    project.write({"../hosts": "vm0 address=127.0.0.1\nvm1 address=127.0.0.1"})
    project.train(hosts="--hostfile ../hosts")
    expected = dict.fromkeys([*data, "far/x"], 0o644) | {"train.py": 0o640}
    assert project.copied("vm1") == expected and project.copied() == expected | {"named.json": 0o600}


def test_a_built_in_model_gets_only_its_inputs_whatever_their_modes(project):
    project.write({"data/train.csv": TABLE, "data/token": "", "../test.csv": TABLE}, 0o600)
    (project.path / "data/test.csv").symlink_to("../../test.csv")
    errors = project.train("--data data --epochs 1 --name a")
    inputs = {"data/train.csv": 0o600, "data/test.csv": 0o600}
    assert project.copied() == inputs
    assert left_out(errors, "to") == {
        "owner-only": {"data/token"},
        "not needed by a built-in model": {"ids", "train.py"},
    }
    shutil.copy(project.path / "runs/a/plan.toml", project.path)
    project.train("--plan plan.toml", hosts="--hosts vm1")
    assert project.copied("vm1") == inputs | {"plan.toml": 0o644}


def test_with_a_strict_umask_the_message_leads_to_a_run(project):
    os.umask(0o077)
    project.write({"train.py": "import lib.model" + TRAINING, "lib/model.py": "", "token": ""}, 0o600)
    errors = project.train(code=5)
    assert left_out(errors, "to")["owner-only"] == {"lib/model.py", "token"}
    assert re.search(r"hint: .*\.windlassignore.*`!\*\.py`", errors)
    project.write({".windlassignore": "!*.py"}, 0o600)
    project.train()
    assert {name for name in project.copied() if "__pycache__" not in name} == {"train.py", "lib/model.py"}


def test_results_come_back_with_their_modes_and_the_rest_is_listed(project):
    writes = f"""
os.makedirs("results")
os.makedirs(".cache")
for name in "results/curves.csv", "results/model", ".cache/x":
    open(name, "w").write("1")
os.chmod("results/model", 0o600)
shutil.copy2("train.py", "results")
shutil.copy({str(project.path / "ids/worker-0.pem")!r}, "results/id")
os.symlink({str(project.path / "train.py")!r}, "results/link")
"""
    project.write({"train.py": TRAINING + writes})
    errors = project.train()
    modes = {file.name: file.stat().st_mode & 0o777 for file in (project.path / "results").iterdir()}
    assert modes == {"curves.csv": 0o644, "model": 0o600, "train.py": 0o644}
    expected = {"private keys": {"results/id"}, "links": {"results/link"}, "hidden": {".cache"}}
    assert left_out(errors, "from") == expected


def test_no_other_command_changes_the_files_of_a_detached_job(project):
    waiting = """
for _ in windlass.steps(100_000):
    run.share(run.arrays(), examples=1)
    print("training", flush=True)
    time.sleep(0.05)
run.finish()"""
    project.write({"train.py": TRAINING.replace("run.finish()", waiting)})
    arguments = "--hosts vm0 --detach -- python train.py"
    project.workspace.callback(lambda: project.start(f"train --stop {arguments}").finish(None))
    job = project.start(f"train {arguments}")
    job.until(lambda: "training\n" in job.output)
    job.kill()
    project.write({"train.py": TRAINING, "new.py": ""})
    errors = project.train(hosts="--hosts vm1,vm0", code=2)
    assert "a detached job on vm0" in errors
    assert set(project.copied()) == {"train.py"}
    assert not list((project.workspace.path / "vm1").rglob("*.py"))
    project.start(errors.partition("&& windlass ")[2]).finish()
    project.train()
    assert "new.py" in project.copied()
