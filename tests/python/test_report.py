"""`windlass report`, checked against what the run directories and the network interfaces say."""

import csv
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import blobs
import pytest
from workspace import ROOT, can_create_namespaces

pytestmark = pytest.mark.ci

MODES = {
    "sync": "--mode sync",
    "async": "--mode async",
    "fedavg": "--mode fedavg --clients 20 --cohort 4",
}
SMALL = f"{blobs.FLAGS} --workers 2 --epochs 2"
CLIENTS = """
import numpy as np, windlass
windlass.train_clients(lambda p, _: ([p[0] + 1], {examples}, {{}}), [np.zeros(4)], clients=3, rounds=2)
"""
SERVER_ADDRESS = "10.79.0.1"
# Rounding in f32 may change the prediction for an example on a class boundary.
ONE_EXAMPLE = 1.01 / blobs.TEST


@pytest.fixture(autouse=True)
def data(workspace):
    blobs.write(workspace.path / "blobs")


def windlass(workspace, arguments, code=0):
    return workspace.run("windlass", *arguments.split(), code=code)


def report(workspace, arguments):
    windlass(workspace, f"report {arguments} --out out")
    return workspace.json("out/report.json")


def runs_of(found):
    return {run["directory"]: run for mode in found["modes"] for run in mode["runs"]}


def assert_warns(found, *parts):
    for part in parts:
        assert any(part in warning for warning in found["warnings"]), (part, found["warnings"])


def assert_matches_its_directory(workspace, run):
    directory, end = run["directory"], run["at_end"]
    pushes = [push for kind in ("applied", "late") for push in workspace.events(kind, directory)]
    pushes = [push for push in pushes if push["shard"] == 0]
    summary, expected = (
        workspace.summary(directory),
        blobs.accuracy(workspace.model(directory), workspace.path / "blobs"),
    )
    assert expected > 0.6 and end["accuracy"] == pytest.approx(expected, abs=ONE_EXAMPLE)
    assert end["gradient_evaluations"] == sum(push["work"] for push in pushes)
    assert end["payload_bytes_up"] == len(pushes) * blobs.MODEL_BYTES
    for key in "payload_bytes_down", "wire_bytes_up", "wire_bytes_down":
        assert end[key] == summary[key]


def test_runs_of_the_cluster_script_become_one_report_with_curves(workspace):
    for mode, flags in MODES.items():
        # The emulated steps make the run outlast the start of its observer.
        workspace.run(
            ROOT / "scripts/cluster.sh", f"runs/{mode}", *f"{SMALL} {flags} --step-time const:5ms".split()
        )
    found = report(workspace, "runs --target 0.6")
    assert [mode["name"] for mode in found["modes"]] == sorted(MODES)
    assert (found["budget_examples"], found["test_examples"]) == (2 * blobs.TRAIN, blobs.TEST)
    for run in runs_of(found).values():
        assert_matches_its_directory(workspace, run)
        assert len(run["curve"]) >= 3 and run["at_target"] and run["missing"] == []
    assert_warns(found, "untuned learning rates", "batch sizes differ")


class Namespace:
    """A network namespace, which lasts as long as the process that holds it."""

    def __init__(self, workspace):
        self.holder = workspace.start(
            "unshare", "--net", "sh", "-c", "ip link set lo up; echo up; exec sleep 900"
        )
        self.holder.until(lambda: "up" in self.holder.output)
        self.enter = ["nsenter", "--target", self.holder.pid, "--net"]
        self.workspace = workspace

    def ip(self, arguments):
        self.workspace.run(*self.enter, "ip", *arguments.split())

    def start(self, command):
        return self.workspace.start(*self.enter, *command.split())

    def counters(self):
        """The bytes that the interface has received and sent."""
        table = Path(f"/proc/{self.holder.pid}/net/dev").read_text()
        fields = re.search("eth0:(.*)", table)[1].split()
        return int(fields[0]), int(fields[8])


@pytest.mark.skipif(not can_create_namespaces(), reason="needs root on Linux, and iproute2")
def test_plain_processes_on_two_hosts_report_the_bytes_that_crossed_the_link(workspace):
    server, workers = Namespace(workspace), Namespace(workspace)
    server.ip(f"link add eth0 type veth peer name eth0 netns {workers.holder.pid}")
    for host, address in (server, SERVER_ADDRESS), (workers, "10.79.0.2"):
        host.ip(f"address add {address}/24 dev eth0")
        host.ip("link set eth0 up")
    windlass(workspace, "identities --out ids --servers 1 --workers 2")
    crossed = {}
    for mode, flags in MODES.items():
        # A short run would consist mostly of path MTU probes, which never leave the host.
        windlass(
            workspace, f"plan {blobs.FLAGS} --workers 2 --epochs 20 {flags} --servers 1 --out {mode}.toml"
        )
        before = server.counters()
        processes = [
            server.start(f"windlass-ps --identity ids/server-0.pem --plan {mode}.toml --run-dir {mode}")
        ]
        joining = f"--coordinator {SERVER_ADDRESS}:7171 --connect-timeout 60s"
        processes += [
            workers.start(f"windlass-worker --identity ids/worker-{n}.pem {joining}") for n in range(2)
        ]
        for process in processes:
            process.finish()
        crossed[mode] = [after - earlier for after, earlier in zip(server.counters(), before, strict=True)]
    found = report(workspace, " ".join(MODES))
    for mode, run in runs_of(found).items():
        assert_matches_its_directory(workspace, run)
        assert [run["at_end"]["wire_bytes_up"], run["at_end"]["wire_bytes_down"]] == pytest.approx(
            crossed[mode], rel=0.1
        )
    assert_warns(found, "Missing in sync, async and fedavg: evaluations during training")


def test_training_waits_for_a_worker_that_is_still_loading(workspace):
    flags = f"--data blobs/train.csv --model {blobs.MODEL} --mode async --workers 2 --servers 1"
    windlass(workspace, f"plan {flags} --out plan.toml")
    windlass(workspace, "identities --out ids --servers 1 --workers 2")
    server = workspace.start(
        *"windlass-ps --identity ids/server-0.pem --plan plan.toml --run-dir run --listen 127.0.0.1:0".split()
    )
    server.until(lambda: re.search("listening on .*\n", server.output))
    address = re.search("listening on (.*)", server.output)[1]
    # Worker 1 cannot finish loading before this test writes its data.
    os.mkfifo(workspace.path / "slow.csv")
    for rank, file in enumerate(["blobs/train.csv", "slow.csv"]):
        workspace.start(
            "windlass-worker",
            "--identity",
            f"ids/worker-{rank}.pem",
            "--coordinator",
            address,
            "--data",
            file,
        )
    top = f"top {address} --identity ids/observer.pem --once --json"
    server.until(lambda: '"loading the data on worker 1"' in windlass(workspace, top).stdout)
    assert workspace.events("started") == workspace.events("applied") == []
    shutil.copyfileobj(
        (workspace.path / "blobs/train.csv").open("rb"), fifo := (workspace.path / "slow.csv").open("wb")
    )
    fifo.close()
    server.finish()
    assert min(workspace.summary()["worker_pushes"]) > 0


def test_the_bytes_at_each_evaluation_are_those_sent_until_then(workspace):
    windlass(
        workspace, f"train {SMALL} --servers 2 --shards-per-server 2 --evaluate-every 500 --run-dir sync"
    )
    windlass(workspace, f"train {SMALL} {MODES['fedavg']} --servers 1 --run-dir fedavg")
    runs = runs_of(report(workspace, "sync fedavg"))
    assert len(runs["sync"]["curve"]) >= 12
    for point in runs["sync"]["curve"]:
        assert point["payload_bytes_up"] == 2 * point["steps"] * blobs.MODEL_BYTES
        assert (
            point["wire_bytes_down"] >= point["payload_bytes_down"] / 2
            and point["separate_client_bytes"] is None
        )
    for point in runs["fedavg"]["curve"]:
        # In each round, two workers download the model for four clients.
        models = [
            point[key] / blobs.MODEL_BYTES
            for key in ("payload_bytes_up", "payload_bytes_down", "separate_client_bytes")
        ]
        assert models == [4 * point["steps"], 2 * point["steps"], 8 * point["steps"]]


def test_seeds_share_a_row_and_unequal_runs_are_warned_about(workspace):
    blobs.write(workspace.path / "other", seed=1)
    for name, flags in {
        "one": SMALL,
        "two": f"{SMALL} --seed 2",
        "again": SMALL,
        "longer": SMALL.replace("--epochs 2", "--epochs 4"),
        "other-data": SMALL.replace("blobs", "other"),
        "other-model": SMALL.replace(blobs.MODEL, "mlp:16-4"),
        "pretrained": f"{SMALL} --init-from one",
        "validated": f"{SMALL} --validation 200",
    }.items():
        windlass(workspace, f"train {flags} --servers 1 --run-dir {name}")
    found = report(workspace, "one two one")
    assert [[run["seed"] for run in mode["runs"]] for mode in found["modes"]] == [[1, 2]]
    assert not any("The rows" in warning for warning in found["warnings"])
    assert len(report(workspace, "one again")["modes"]) == 2
    assert_warns(report(workspace, "one longer"), "same budget", "from 6,016 in")
    assert_warns(report(workspace, "one other-data"), "same data")
    assert_warns(report(workspace, "one other-model"), "same model")
    assert_warns(report(workspace, "one pretrained"), "init-from")
    printed = windlass(workspace, "report validated --out out").stdout
    assert "validation accuracy" in printed and "test accuracy" not in printed
    assert f"of {blobs.TEST} examples" in windlass(workspace, "eval validated").stdout


def test_seeds_share_a_row_even_if_their_dropouts_differ(workspace):
    for seed in 1, 2:
        flags = f"{blobs.FLAGS} {MODES['fedavg']} --rounds 3 --client-dropout 0.5 --quorum 1 --seed {seed}"
        windlass(workspace, f"train {flags} --run-dir runs/{seed}")
    (row,) = report(workspace, "runs")["modes"]
    assert len({run["examples_applied"] for run in row["runs"]}) == 2


def test_a_script_that_was_edited_between_runs_is_warned_about(workspace):
    for name, examples in ("first", 50), ("again", 50), ("edited", 51):
        (workspace.path / "clients.py").write_text(CLIENTS.format(examples=examples))
        workspace.run(
            *f"windlass train --mode fedavg --run-dir {name} --".split(), sys.executable, "clients.py"
        )
    found = report(workspace, "first again")
    assert_warns(found, "cannot tell whether the data or the modules")
    assert not any("script hash" in warning for warning in found["warnings"])
    assert_warns(report(workspace, "first edited"), "they differ in script hash")


def test_a_resumed_run_has_no_pause_in_its_time_and_all_of_its_traffic(workspace):
    training = workspace.start("windlass", "train", *f"{SMALL} --step-time const:50ms --run-dir run".split())
    training.until(lambda: workspace.events("applied"))
    training.send_signal(signal.SIGINT)
    training.finish(130)
    assert "failed" in runs_of(report(workspace, "run"))["run"]["outcome"]
    windlass(workspace, "train --resume run")
    found, summary = report(workspace, "run"), workspace.summary()
    end, (first, second) = runs_of(found)["run"]["at_end"], workspace.events("started")
    pause_s = (second["at_us"] - workspace.events("ended")[0]["at_us"]) / 1e6
    assert (
        summary["training_s"] <= end["seconds"] <= (summary["last_step_us"] - first["at_us"]) / 1e6 - pause_s
    )
    assert end["wire_bytes_up"] == summary["wire_bytes_up"]


def test_released_runs_open_and_what_they_lack_is_marked(workspace):
    releases = [ROOT / "tests/released/efa2f69/runs", ROOT / "tests/released/09acf24/scripts"]
    found = report(workspace, " ".join(map(str, releases)))
    assert len(runs_of(found)) == sum(len(list(release.glob("*/plan.toml"))) for release in releases)
    curve = runs_of(found)[str(releases[1] / "table")]["curve"]
    assert len(curve) > 2 and all(point["wire_bytes_up"] is None and point["accuracy"] for point in curve[1:])
    assert_warns(
        found,
        "the time includes loading the data",
        "the traffic and the discarded examples at each evaluation",
    )


def test_missing_data_is_marked_and_can_be_supplied(workspace):
    workspace.run(ROOT / "scripts/cluster.sh", "run", *SMALL.split())
    (workspace.path / "run/evaluations.jsonl").unlink()
    (workspace.path / "blobs").rename(workspace.path / "moved")
    found = report(workspace, "run")
    assert runs_of(found)["run"]["at_end"]["accuracy"] is None
    assert_warns(found, "the final accuracy, because the run's data is no longer at")
    assert runs_of(report(workspace, "run --data moved"))["run"]["at_end"]["accuracy"] > 0.6
    blobs.write(workspace.path / "other", seed=1)
    assert "not the data of any" in windlass(workspace, "report run --data other --out out", code=3).stderr
    assert "neither a run directory" in windlass(workspace, "report moved --out out", code=3).stderr


def test_an_interrupted_sweep_resumes_and_report_gives_the_same_results(workspace):
    flags = "--modes sync,async --vary workers=1,3 --epochs 1 --step-time const:20ms --target 0.7"
    sweep = f"compare {blobs.FLAGS} {flags} --out sweep"
    running = workspace.start("windlass", *sweep.split())
    running.until((workspace.path / "sweep/runs/async-0.1-1-workers-3/plan.toml").exists)
    running.send_signal(signal.SIGINT)
    running.finish(130)
    resumed = windlass(workspace, sweep)
    assert "run 1 of 3" in resumed.stderr and "(cached)" in resumed.stderr.splitlines()[1]
    compared, reported = (
        workspace.json("sweep/report.json"),
        report(workspace, "sweep --vary workers --target 0.7"),
    )
    assert compared["sweep"] == reported["sweep"] == {"flag": "workers", "values": ["1", "3"]}
    reported["modes"].sort(key=lambda mode: mode["is_baseline"])
    assert runs_of(compared) == runs_of(reported)
    with (workspace.path / "sweep/sweep.csv").open() as file:
        rows = {(row["mode"], row["sweep_value"]): row for row in csv.DictReader(file)}

    def throughput(name):
        summary = workspace.summary(f"sweep/runs/{name}")
        return summary["examples"] / (summary["last_step_us"] - summary["started_us"])

    speedup = throughput("async-0.1-1-workers-3") / throughput("alone-0.1-1")
    assert [float(rows["async", "3"][key]) for key in ("speedup", "efficiency")] == pytest.approx(
        [speedup, speedup / 3]
    )
    assert "do not differ in `lr`" in windlass(workspace, "report sweep --vary lr --out out", code=2).stderr
