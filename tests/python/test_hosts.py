"""Runs on several machines without shared storage: through `--hosts`, and with `join --coordinator`."""

import json
import os
import re
import shlex
import shutil
import signal

import numpy as np
import pytest
from hosted_script import MARKS, MODEL, PYTHON, SCRIPT, model, network_with_script, start_slowly
from machines import VMS
from safetensors.numpy import load_file
from workspace import until

pytestmark = MARKS


@pytest.fixture
def network(workspace):
    return network_with_script(workspace)


def test_sync_gives_the_model_of_a_local_run_despite_a_banner_and_a_useless_interface(network):
    for vm in network.vms:
        vm.write({".bashrc": "printf 'Welcome\\n\\377 no newline'"})
        vm.administer("ip address add 172.17.0.1/16 dev lo")
    network.laptop.start("windlass", "train", "--workers", 3, *MODEL.split()).finish()
    done = network.start(f"train {MODEL} --servers 4").finish()
    local, remote = (network.home / f"runs/softmax-sync-{number}" for number in (1, 2))
    assert model(local) == model(remote) and "vm2 (10.79.0.12)" in done.stderr
    assert len(list(remote.glob("logs/*"))) == 7
    assert [name for name, _ in json.loads((remote / "summary.json").read_text())["hosts"]] == VMS
    network.assert_nothing_is_left()


def test_a_script_gets_its_slot_its_arguments_and_its_variables(network):
    arguments = ["two words", "", '{"a": "$HOME; `x`"}', "it's\n*", "--hosts"]
    command = f"train --run-dir /run/tmp/out --env TOKEN --env CUDA_VISIBLE_DEVICES=4,5 {PYTHON}"
    done = network.start(
        command, *arguments, hosts="--hosts vm0,student@vm1:2", env={"TOKEN": "a b"}
    ).finish()
    out = network.laptop.path / "tmp/out"
    for rank, (host, gpus) in enumerate([("vm0", "4,5"), ("vm1", "4"), ("vm1", "5")]):
        assert json.dumps([host, arguments, "a b", gpus]) in (out / f"logs/worker-{rank}.log").read_text()
    np.testing.assert_array_equal(load_file(out / "model.safetensors")["w"], 207)
    assert (network.home / "result.txt").read_text() == "rank 0" and "warning" not in done.stderr


def test_only_changed_code_is_copied_and_local_edits_survive(network):
    skipped = ["big.bin", ".env", "venv/pyvenv.cfg", "runs/old/x", "lib/__pycache__/x"]
    ignore = {".gitignore": "*.bin\n", ".windlassignore": "!wanted.bin\n"}
    network.laptop.write(dict.fromkeys([*skipped, "lib/old.py", "wanted.bin"], "") | ignore)
    assert "3 files copied" in network.start(f"train {PYTHON}", hosts="--hosts vm0").finish().stderr
    assert (network.copy_on(0) / "lib/old.py").exists()
    assert not any((network.copy_on(0) / name).exists() for name in [*skipped, ".ssh"])

    (network.home / "lib/old.py").unlink()
    process = start_slowly(network, f"train {PYTHON}")
    network.laptop.write({"result.txt": "edited"})
    (network.vms[0].home / "slow").unlink()
    assert re.search("vm0 .* 0 files copied", process.finish().stderr)
    assert not (network.copy_on(0) / "lib").exists()
    assert [(network.home / f"result.txt{end}").read_text() for end in ("", ".from-vm0")] == [
        "edited",
        "rank 0",
    ]


@pytest.mark.slow
def test_hosts_follow_deleted_results_and_changes_that_keep_size_and_time(network):
    for start in 7, 8:
        script = SCRIPT.replace("7,", f"{start},").replace('"result.txt", "w"', '"result.txt", "x"')
        network.laptop.write({"train.py": script})
        os.utime(network.home / "train.py", (1e9, 1e9))
        network.start(f"train --name a {PYTHON}").finish()
        np.testing.assert_array_equal(load_file(network.home / "runs/a/model.safetensors")["w"], 200 + start)
        shutil.rmtree(network.home / "runs")
        (network.home / "result.txt").unlink()
    assert (network.copy_on(0) / ".windlass-removed/runs%a/model.safetensors").exists()


@pytest.mark.slow
def test_hosts_never_use_their_version_of_what_was_replaced_here(network):
    network.laptop.write({"input.txt": "old"})
    network.start(f"train --run-dir out/runs/a {PYTHON}").finish()
    replaced = ["out/runs/a/plan.toml", "input.txt", "result.txt"]
    network.laptop.write(dict.fromkeys(replaced, "new") | {".gitignore": "*.txt"})
    for command in f"compare {MODEL} --modes sync --out out", "train --resume out/runs/a":
        assert "holds results that are not on vm0" in network.start(command).finish(2).stderr
    assert not any((network.copy_on(vm) / name).exists() for vm in (0, 1) for name in replaced)


def test_mistakes_are_named_before_anything_trains(network):
    def error(code, command=f"train {MODEL}", **options):
        return network.start(command, **options).finish(code).stderr

    assert re.search(r"(?s)`--remote-setup` has failed on vm\d.*nowhere", error(6, setup="source /nowhere"))
    assert re.search(r"vm\d: could not find python9 with the PATH /", error(6, "train -- python9 train.py"))
    assert "is not a host" in error(2, hosts="--hosts=-oProxyCommand=true")
    assert "4 workers, but the hosts have 3 slots" in error(
        2, f"compare {MODEL} --modes sync --vary workers=1,4"
    )
    assert "could not enter /run/home/missing" in error(6, f"train {MODEL} --remote-dir missing")
    (network.vms[2].home / ".ssh/authorized_keys").unlink()
    assert re.search("(?s)could not log in to vm2.*Permission denied", error(4))
    (network.home / ".ssh/known_hosts").unlink()
    assert "Host key verification failed" in error(4)
    network.assert_nothing_is_left()
    os.truncate(network.home / "train.py", 200_000_000)
    assert "train.py: 200" in error(2, f"train {PYTHON}") and not (network.home / "runs").exists()
    assert "Host key verification failed" in error(4, f"train --copy-limit 201 {PYTHON}")


def test_errors_on_the_first_host_name_it(network):
    missing_data = network.start("train --data missing.csv", hosts="--hosts vm0").finish(3)
    assert re.search("error: vm0: .*missing.csv", missing_data.stderr)
    missing_script = network.start("train -- python missing.py", hosts="--hosts vm0").finish(5)
    assert "worker 0 on vm0 exited" in missing_script.stderr


def test_blocked_udp_is_named_with_the_ports_to_open(network):
    network.vms[1].drop_udp("7000-8000")
    errors = network.start(f"train {PYTHON}").finish(4).stderr
    assert "vm0 and vm2 cannot reach vm1 on UDP port 7171" in errors and "7171 to 7190" in errors
    network.assert_nothing_is_left()


@pytest.mark.slow
def test_a_blocked_port_of_the_first_agent_is_named(network):
    network.vms[0].drop_udp("7190")
    assert "cannot reach vm0 on UDP port 7190" in network.start(f"train {MODEL}").finish(4).stderr
    network.assert_nothing_is_left()


@pytest.mark.slow
def test_hosts_with_floating_addresses_and_ssh_aliases(network):
    network.use_floating_addresses()
    aliases = "".join(f"Host {alias}\nHostName 10.80.0.1{n}\n" for n, alias in enumerate("abc"))
    network.laptop.write(
        {".ssh/config": aliases, "hostfile": "a slots=2\r\n# comment\nb\nc address=10.80.0.12"}
    )
    done = network.start(f"train {MODEL} --servers 4", hosts="--hostfile hostfile").finish()
    assert "b (10.80.0.11)" in done.stderr and "4 workers" in done.stdout


@pytest.mark.slow
def test_localhost_and_a_directory_that_is_already_there(network):
    network.vms[1].write({"project/train.py": SCRIPT + "# old"})
    done = network.start(f"train --remote-dir project {PYTHON}", hosts="--hosts localhost,vm1").finish()
    assert "the copy of train.py on worker 1 differs" in done.stderr and not network.copy_on(1).exists()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGKILL, marks=pytest.mark.slow)])
def test_a_stopped_command_leaves_only_a_checkpoint_and_spares_another_launch(network, number):
    process, other = (start_slowly(network, f"train --name {name} --servers 3 {PYTHON}") for name in "ab")
    os.killpg(process.pid, number)
    process.finish(130 if number == signal.SIGINT else -number)
    other.until(lambda: not (network.copy_on(0) / "runs/a/coordinator").exists())
    (network.vms[0].home / "slow").unlink()
    other.finish()
    network.assert_nothing_is_left()
    network.laptop.administer("hostname another-name")
    if number == signal.SIGINT:
        resumed = network.laptop.start(*shlex.split(process.output.partition("resume with: ")[2]))
    else:
        resumed = network.start(f"train --resume runs/a {PYTHON}")
    assert re.search(r"resuming from checkpoint \d+, after", resumed.finish().stderr)
    assert model(network.home / "runs/a") == model(network.home / "runs/b")


def test_processes_on_other_hosts_are_restarted(network):
    process = start_slowly(network, f"train --name a {PYTHON}")
    network.vms[2].crash("train.py")
    process.until(lambda: "worker 2 on vm2 was killed" in process.output)
    (network.vms[0].home / "slow").unlink()
    process.finish()
    np.testing.assert_array_equal(load_file(network.home / "runs/a/model.safetensors")["w"], 207)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        "Ctrl-C",
        pytest.param("kill -9", marks=pytest.mark.slow),
        pytest.param("vm0", marks=pytest.mark.slow),
        pytest.param("vm2", marks=pytest.mark.slow),
        pytest.param("offline", marks=pytest.mark.slow),
    ],
)
def test_a_comparison_continues_without_repeating_a_finished_run(network, fault):
    network.laptop.write(
        {"train.py": SCRIPT.replace("step > 5 and", "windlass.world_size() == 3 and step > 5 and")}
    )
    command = f"compare --no-baselines --modes named=sync --vary workers=2,3 --out out {PYTHON}"
    process = start_slowly(network, command)
    process.until(lambda: process.output.count("training\n") == 2)
    if fault in VMS:
        network.vms[VMS.index(fault)].crash()
        assert f"lost the connection to {fault}" in process.finish(4).stderr
    elif fault == "offline":
        network.laptop.administer("ip link set vm2 nomaster")
        assert "vm2" in process.finish(4).stderr.partition("error:")[2]
        until(lambda: not any("train.py" in line for line in network.vms[2].processes().values()), 150)
        network.laptop.administer("ip link set vm2 master lan")
    else:
        os.killpg(process.pid, signal.SIGINT if fault == "Ctrl-C" else signal.SIGKILL)
    network.assert_nothing_is_left()
    (network.vms[0].home / "slow").unlink()
    done = network.start(command).finish()
    assert [line.endswith("(cached)") for line in re.findall(r"run \d of 2.*", done.stderr)] == [True, False]
    assert len(list(network.home.glob("out/runs/*/model.safetensors"))) == 2
    assert [file.read_text() for file in network.home.glob("out/runs/*/row.txt")] == ["named\n"] * 2
    assert re.search("vm0: .* cores?; vm1: .*; vm2: ", (network.home / "out/report.html").read_text())


@pytest.mark.slow
def test_the_runs_of_a_comparison_leave_no_files_for_each_other_on_any_host(network):
    own = 'assert not os.path.exists("result.txt"); open(f"{sys.argv[1]}/own", "x")\nrun.finish()'
    network.laptop.write({"train.py": SCRIPT.replace("run.finish()", own)})
    flags = "--modes sync,async --no-baselines --collect result.txt --out out"
    network.start(f"compare {flags} {PYTHON} {{run}}").finish()
    for machine, rank in zip([network.laptop, *network.vms], [0, 0, 1, 2], strict=True):
        assert [file.read_text() for file in machine.home.rglob("output/result.txt")] == [f"rank {rank}"] * 2


def test_outputs_come_back_from_every_host_and_do_not_block_the_next_command(network):
    writes = """
os.makedirs("data", exist_ok=True)
os.path.exists("data/set") or open("data/set", "wb").truncate(2_000_000)
open(f"part-{windlass.rank()}", "w").write(os.environ["TOKEN"])
"""
    network.laptop.write({"train.py": SCRIPT + writes, ".gitignore": "raw_data", "raw_data/x": ""})
    for token in "first", "second":
        errors = network.start(f"train --copy-limit 1 --env TOKEN={token} {PYTHON}").finish().stderr
        assert [file.read_text() for file in network.home.glob("part-*")] == [token] * 3
        assert "warning" not in errors and "raw_data (ignored)" in errors
    assert [file.name for file in network.home.glob("data/*")] == ["set"]
    versions = sorted(network.home.glob("result.txt*"))
    assert [file.read_text() for file in versions] == ["rank 0", "rank 1", "rank 2"]
    assert f"vm2 has written another version of result.txt, which is saved as {versions[2].name}" in errors


@pytest.mark.ci
@pytest.mark.parametrize("ignored", ["*.pt*", pytest.param("", marks=pytest.mark.slow)])
def test_a_checkpoint_of_the_script_reaches_the_other_hosts_before_they_start_again(network, ignored):
    checkpoints = """
from pathlib import Path
print("found", {file.name: file.read_text() for file in sorted(Path().glob("*.pt"))})
for name in ["own.pt", "shared.pt"][: 1 + (windlass.rank() == 0)]:
    Path(name).write_text(f"rank {windlass.rank()} {os.environ['TOKEN']}")
run = """
    network.laptop.write({"train.py": SCRIPT.replace("run = ", checkpoints), ".gitignore": ignored})
    process = start_slowly(network, f"train --name a --env TOKEN=a {PYTHON}")
    network.vms[2].crash("train.py")
    process.until(lambda: "worker 2 on vm2 was killed" in process.output)
    (network.vms[0].home / "slow").unlink()
    process.finish()
    for name in "bc":
        network.start(f"train --name {name} --env TOKEN={name} {PYTHON}").finish()
    for run, earlier in "aa", "ba", "cb":
        found = {"own.pt": f"rank 2 {earlier}", "shared.pt": f"rank 0 {earlier}"}
        assert f"found {found}" in (network.home / f"runs/{run}/logs/worker-2.log").read_text()


def test_a_comparison_uses_shared_memory_unless_it_is_turned_off(network):
    for out, flag in ("on", ""), ("off", "--no-shared-memory"):
        network.start(
            f"compare --modes sync --no-baselines --out {out} {MODEL} {flag}", hosts="--hosts vm0"
        ).finish()
        (summary,) = network.home.glob(f"{out}/runs/*/summary.json")
        assert (json.loads(summary.read_text())["shared_memory_bytes"] > 0) == (out == "on")


def join(network, flags, on=(0, 1, 2), coordinator="vm0"):
    """Starts one rank on each of these VMs."""
    if not (network.home / "ids").exists():
        network.laptop.start(*"windlass identities --out ids --servers 3 --workers 3".split()).finish()
        for vm in network.vms:
            shutil.copytree(network.home / "ids", vm.home / "ids")
            vm.write({"train.py": SCRIPT})
    command = f"windlass join run --coordinator {coordinator}:7171 --identity ids {flags}".split()
    variables = ({"WINDLASS_RANK": str(rank), "WINDLASS_SIZE": "3"} for rank in range(3))
    return [network.vms[vm].start(*command, env=env) for vm, env in zip(on, variables, strict=True)]


def finish(ranks):
    return [rank.finish() for rank in ranks]


def test_three_servers_start_save_and_resume_without_shared_storage(network):
    network.vms[0].write({"slow": ""})
    ranks = join(network, f"--servers 3 {PYTHON}")
    ranks[0].until(lambda: "training\n" in ranks[0].output)
    ranks[0].terminate()
    assert "to resume" in [rank.finish(None) for rank in ranks][0].stderr
    assert "saved in checkpoint" in (network.vms[0].home / "run/logs/server-0.log").read_text()
    network.vms[0].start("windlass", "checkpoint", "verify", "run").finish()
    assert not [file for vm in network.vms[1:] for file in vm.home.rglob("shard-*")]
    (network.vms[0].home / "slow").unlink()
    assert ", after" in finish(join(network, f"--servers 2 {PYTHON}"))[0].stderr
    np.testing.assert_array_equal(load_file(network.vms[0].home / "run/model.safetensors")["w"], 207)


def test_embedding_tables_resume_without_shared_storage(network):
    rows = np.random.default_rng(0).integers([0, 0, 1], [200, 100, 6], (3000, 3))
    network.laptop.write(
        {"../tmp/r.csv": "user,item,rating\n" + "".join(f"{u},{i},{r}\n" for u, i, r in rows)}
    )
    flags = "--model mf:8 --data /run/tmp/r.csv --epochs 1 --workers 3 --servers 3"
    for command in f"{flags} --run-dir", "--epochs 2 --resume":
        network.laptop.start("windlass", "train", *command.split(), "local").finish()
        network.start(f"train {command} remote").finish()
    local, remote = (load_file(next(network.home.glob(f"{run}/model.t*"))) for run in ("local", "remote"))
    np.testing.assert_equal(remote, local)


@pytest.mark.parametrize("servers", ["--servers 3", "--server-nodes 1"])
def test_every_rank_succeeds_when_the_target_is_reached(network, servers):
    finish(join(network, f"--model softmax --mode async --epochs 1000 --target 0.8 {servers}"))
    assert json.loads((network.vms[0].home / "run/summary.json").read_text())["test_accuracy"] > 0.75


def test_two_ranks_on_a_host_whose_name_is_a_loopback_address(network):
    finish(join(network, f"{MODEL} --servers 3", on=(0, 0, 1)))


def test_ranks_with_floating_addresses(network):
    network.use_floating_addresses()
    finish(join(network, f"{MODEL} --servers 3", on=(0, 1, 1), coordinator="10.80.0.10"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("blocked", "workload"),
    [(0, PYTHON), pytest.param(1, f"{MODEL} --advertise vm1", marks=pytest.mark.slow)],
)
def test_a_rank_names_blocked_udp_and_keeps_waiting(network, blocked, workload):
    # A stateful firewall lets in the answers to what a server has sent.
    network.vms[blocked].drop_udp("7171 udp sport != 7171")
    ranks = join(network, workload)
    ranks[2].until(lambda: f"10.79.0.1{blocked}:7171 has not answered" in ranks[2].output)
    assert "open UDP port 7171" in ranks[2].output
    network.vms[blocked].administer("nft flush ruleset")
    finish(ranks)


@pytest.mark.slow
def test_an_aggregation_rule_is_copied_and_runs_on_the_first_host(network):
    rule = "import socket\nkeep = lambda model, *_: print('on', socket.gethostname()) or model"
    network.laptop.write({"rules.py": rule, ".gitignore": "rules.py"})
    compare = f"compare {MODEL} --modes fedavg --seeds 1 --set fedavg:aggregate="
    assert "[rule] on vm0" in network.start(f"{compare}rules.py:keep").finish().stderr
    assert "use a relative path" in network.start(f"{compare}/run/home/rules.py:keep").finish(2).stderr
