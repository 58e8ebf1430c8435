"""Deploys federated studies on network namespaces, in which no node can see another's directory.

    cargo build --release --workspace --bin long-link
    python benches/peers/federation.py [CASE]...

Requires Linux, root, iproute2, tinyproxy, Keras and JAX.
"""

import argparse
import json
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import networks
from networks import Network, address

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples/study"
SITE_SCRIPT = f"{sys.executable} {ROOT / 'tests/python/site_script.py'}"
TIMEOUT_S = 600
# The loss in percent, TCP's congestion control, and the model's size.
TUNNEL_LINKS = [
    (0, "cubic", 6_250_000),
    (0, "bbr", 6_250_000),
    (0.5, "bbr", 6_250_000),
    (0.5, "cubic", 500_000),
]
PROXY_SETTINGS = "Port 3128\nConnectPort 7171\nBasicAuth site secret\nLogLevel Connect\n"


class Deployment:
    """The nodes' directories and processes. Node 0 is the organizer."""

    def __init__(self, directory: Path) -> None:
        self.logs, self.homes = directory, directory / "homes"
        self.homes.mkdir()

    def home(self, node: int) -> Path:
        """The working directory of a node."""
        return self.homes / str(node)

    def start(self, node: int, command: str) -> subprocess.Popen[bytes]:
        """Starts a command, whose output is appended to the node's log."""
        with (self.logs / f"{node}.log").open("a") as log:
            words = [*networks.at_home(node, self.homes), *command.split()]
            return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def run(self, node: int, command: str) -> None:
        """Runs a command, which must succeed."""
        finish(self.start(node, command))

    def send(self, name: str, source: int, destination: int) -> None:
        """Moves a file to another node."""
        self.home(destination).mkdir(exist_ok=True)
        shutil.move(self.home(source) / name, self.home(destination))

    def log(self, node: int) -> str:
        """Everything that a node has printed."""
        return (self.logs / f"{node}.log").read_text()

    def serve(self, node: int, study: str, flags: str) -> subprocess.Popen[bytes]:
        """Starts a new server or combiner, and waits until it listens."""
        server = self.start(node, f"windlass serve {study} --address {address(node)}:7171 {flags}")
        until(lambda: "serving" in self.log(node))
        return server

    def invite(self, node: int, study: str, members: dict[str, int], flags: str = "") -> None:
        """Invites members, and sends the invitations to their nodes."""
        self.run(node, f"windlass invite {study} {' '.join(members)} {flags}")
        for name, destination in members.items():
            self.send(f"{name}.invite", node, destination)

    def rounds(self) -> list[dict[str, Any]]:
        """The events of the rounds that the organizer has aggregated."""
        lines = (self.home(0) / "study/events.jsonl").read_text().split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event["event"] == "closed"]

    def check_same_model(self, members: dict[str, int]) -> None:
        """Checks that these members hold the organizer's model file."""
        expected = (self.home(0) / "study/model.safetensors").read_bytes()
        for name, node in members.items():
            assert (self.home(node) / name / "model.safetensors").read_bytes() == expected, name
        print(f"{', '.join(members)} hold the organizer's model")


def until(condition: Callable[[], object]) -> None:
    """Waits until the condition holds."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def finish(*processes: subprocess.Popen[bytes]) -> None:
    """Waits for processes, which must succeed."""
    for process in processes:
        assert process.wait(TIMEOUT_S) == 0, process.args


def train_mnist(nodes: Deployment, regions: dict[str, list[str]], rounds: int, proxied: str = "") -> None:
    """Follows the deployment guide, with a combiner for each region. One site may be behind a proxy."""
    combiners = {name: node for node, name in enumerate(regions, 1)}
    names = [name for region in regions.values() for name in region]
    sites = {name: node for node, name in enumerate(names, 1 + len(regions))}
    proxy_node, script = 1 + len(regions) + len(sites), f"{sys.executable} {EXAMPLE / 'train.py'}"
    with networks.connected(Network(proxy_node + 1), "cubic"):
        nodes.run(0, f"{sys.executable} {EXAMPLE / 'split.py'} {' '.join(sites)}")
        for name, node in sites.items():
            nodes.send(f"{name}.npz", 0, node)
        nodes.run(sites[names[0]], f"windlass describe --out first.safetensors -- {script} {names[0]}.npz")
        nodes.send("first.safetensors", sites[names[0]], 0)
        flags = f"--init-from first.safetensors --sites {len(regions)} --rounds {rounds}"
        processes = [nodes.serve(0, "study", flags)]
        nodes.invite(0, "study", combiners, "--combiner")
        for name, node in combiners.items():
            processes.append(
                nodes.serve(node, name, f"--upstream {name}.invite --sites {len(regions[name])}")
            )
            nodes.invite(node, name, {site: sites[site] for site in regions[name]})
        for name, node in sites.items():
            prefix = put_behind_proxy(nodes, name, node, proxy_node) if name == proxied else ""
            processes.append(
                nodes.start(node, f"{prefix} windlass site {name}.invite -- {script} {name}.npz")
            )
        finish(*processes)
    accuracy = json.loads((nodes.home(0) / "study/summary.json").read_text())["test_accuracy"]
    print(f"accuracy on the 10,000 test images after {rounds} rounds: {accuracy:.2%}")
    nodes.check_same_model(combiners | sites)
    assert accuracy >= 0.97 and all(len(event["clients"]) == len(regions) for event in nodes.rounds())
    if proxied:
        assert "through a TCP tunnel" in nodes.log(sites[proxied]) and "CONNECT" in nodes.log(proxy_node)
        print(f"{proxied} reached its combiner only through tinyproxy")


def put_behind_proxy(nodes: Deployment, name: str, node: int, proxy_node: int) -> str:
    """Lets a site reach nothing but an HTTP proxy. Returns the prefix of its commands."""
    nodes.home(proxy_node).mkdir()
    (nodes.home(proxy_node) / "proxy.conf").write_text(PROXY_SETTINGS)
    nodes.start(proxy_node, "tinyproxy -d -c proxy.conf")
    nodes.run(node, f"ip route add {address(proxy_node)} dev eth0")
    nodes.run(node, "ip route delete 10.78.0.0/24")
    assert nodes.start(node, f"windlass site {name}.invite --check").wait() != 0
    prefix = f"env HTTPS_PROXY=http://site:secret@{address(proxy_node)}:3128"
    nodes.run(node, f"{prefix} windlass site {name}.invite --check")
    return prefix


def one_combiner(nodes: Deployment) -> None:
    """One combiner and two Keras sites train MNIST."""
    train_mnist(nodes, {"north": ["oslo", "lund"]}, rounds=8)


def two_combiners(nodes: Deployment) -> None:
    """Two combiners and five Keras sites train MNIST. One site is behind an HTTP proxy."""
    train_mnist(
        nodes, {"north": ["oslo", "lund"], "south": ["bern", "graz", "pisa"]}, rounds=12, proxied="pisa"
    )


def faults(nodes: Deployment) -> None:
    """Fifty rounds over links of 80 ms with 0.5% loss, with five different faults."""
    sites = {
        name: node for node, name in enumerate(["steady", "offline", "nan", "revoked", "other", "late"], 1)
    }

    def start(name: str) -> subprocess.Popen[bytes]:
        fault = "--scale nan --scaled 7 --scaled 8 --scaled 30" if name == "nan" else ""
        script = f"{SITE_SCRIPT} {sites[name]} --ballast 200000 --sleep 2 {fault}"
        return nodes.start(sites[name], f"windlass site {name}.invite -- {script}")

    def after_round(number: int) -> None:
        until(lambda: f"round {number}/50" in nodes.log(0))

    with networks.star(Network(7, mbit=100, round_trip_ms=80, loss_percent=0.5), "cubic"):
        nodes.run(0, f"windlass describe --out first.safetensors -- {SITE_SCRIPT} 0 --ballast 200000")
        server = nodes.serve(0, "study", "--init-from first.safetensors --sites 5 --rounds 50")
        nodes.invite(0, "study", sites)
        processes = {name: start(name) for name in list(sites)[:5]}
        after_round(4)
        processes["late"] = start("late")
        after_round(12)
        networks.set_offline(sites["offline"], True)
        time.sleep(60)
        networks.set_offline(sites["offline"], False)
        after_round(36)
        nodes.run(0, "windlass revoke study revoked")
        assert processes.pop("revoked").wait(TIMEOUT_S) != 0
        after_round(42)
        server.kill()
        time.sleep(5)
        finish(nodes.start(0, "windlass serve study"), *processes.values())
    cohorts = {event["step"] + 1: event["clients"] for event in nodes.rounds()}
    for name, node in sites.items():
        missed = [number for number in range(1, 51) if node - 1 not in cohorts[number]]
        print(f"{name} missed the rounds {missed}")
    print(re.findall(r"after round 50.*", nodes.log(0))[-1])
    nodes.check_same_model({name: sites[name] for name in processes})


def throughput_mbit(nodes: Deployment, via: str, parameters: int) -> float:
    """The payload of one site's rounds per second."""
    script = f"{SITE_SCRIPT} 0 --ballast {parameters}"
    nodes.run(0, f"windlass describe --out first.safetensors -- {script}")
    (nodes.logs / "0.log").unlink()
    server = nodes.serve(0, "study", "--init-from first.safetensors --sites 1 --rounds 4")
    nodes.invite(0, "study", {"site": 1})
    finish(nodes.start(1, f"windlass site site.invite --via {via} -- {script}"), server)
    times = [event["at_us"] for event in nodes.rounds()]
    for node in 0, 1:
        shutil.rmtree(nodes.home(node))
    # A round is one pull and one push of 32 bits per parameter.
    return 64 * parameters / statistics.median(b - a for a, b in pairwise(times))


def tunnel(nodes: Deployment) -> None:
    """The throughput of one site over UDP and through the tunnel, at 100 Mbit/s and 80 ms."""
    for loss, tcp, parameters in TUNNEL_LINKS:
        with networks.star(Network(2, mbit=100, round_trip_ms=80, loss_percent=loss), tcp):
            udp, tunneled = (throughput_mbit(nodes, via, parameters) for via in ("udp", "tcp"))
        rates = f"UDP {udp:.1f} Mbit/s, tunnel {tunneled:.1f} Mbit/s, ratio {tunneled / udp:.2f}"
        print(f"{loss}% loss, {tcp}, {parameters:,} parameters: {rates}", flush=True)


CASES = {case.__name__.replace("_", "-"): case for case in (one_combiner, two_combiners, faults, tunnel)}


def main() -> None:
    """Runs the selected cases, and prints the nodes' logs if one fails."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of {', '.join(CASES)}; by default all")
    names = parser.parse_args().cases or list(CASES)
    if unknown := set(names) - set(CASES):
        parser.error(f"unknown cases: {', '.join(unknown)}")
    networks.isolate()
    for name in names:
        print(f"{name}: {CASES[name].__doc__}", flush=True)
        with tempfile.TemporaryDirectory() as directory:
            try:
                CASES[name](Deployment(Path(directory)))
            except BaseException:
                for log in sorted(Path(directory).glob("*.log")):
                    print(f"== node {log.stem}\n{log.read_text()}", file=sys.stderr)
                raise


if __name__ == "__main__":
    main()
