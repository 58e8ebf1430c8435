"""Compares Windlass with DDP over gloo at real model sizes and on slow, long and lossy links.

    cargo build --release --workspace --bin long-link
    python benches/peers/sizes.py [CASE]... [--repeats N]

The systems take turns, and each figure is the median of the repeats.
Requires Linux, root, iproute2 and PyTorch.
"""

import argparse
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field, replace
from pathlib import Path

import networks
from networks import Network

SCRIPT = Path(__file__).resolve().with_name("timed_steps.py")
TIMEOUT_S = 300
# The receiver of the competing flow prints how many bytes have arrived in each second.
RECEIVER = """
import socket, time
peer, count, until = socket.create_server(("", 5001)).accept()[0], 0, time.monotonic() + 1
while data := peer.recv(1 << 20):
    count += len(data)
    while time.monotonic() > until:
        print(count, flush=True)
        count, until = 0, until + 1
"""
SENDER = """
import socket, sys, time
time.sleep(1)
peer = socket.create_connection((sys.argv[1], 5001))
while True:
    peer.sendall(bytes(1 << 16))
"""


@dataclass(frozen=True)
class System:
    """DDP, or Windlass with a strategy and flags. With flags, the DDP script runs under Windlass."""

    way: str = "average"
    flags: str = ""
    server_nodes: int = 0
    network_threads: int | None = None
    # The virtual environment of another installation.
    environment: Path | None = None

    def arguments(self) -> list[str]:
        """The flags of the launcher."""
        return self.flags.split() + (["--server-nodes", str(self.server_nodes)] if self.server_nodes else [])

    def variables(self) -> list[str]:
        """The environment variables of each node."""
        return [f"WINDLASS_NETWORK_THREADS={self.network_threads}"] if self.network_threads else []

    def __str__(self) -> str:
        return " ".join([*self.variables(), self.way, *self.arguments()]) + (
            f" in {self.environment}" if self.environment else ""
        )


DDP, AVERAGE, GRADIENTS = System("ddp"), System(), System("gradients")
BF16, INT8 = (f"--push-codec {codec} --pull-codec {codec}" for codec in ("bf16", "int8"))
UNCHANGED = System("ddp", "--mode sync")
ONE_SERVER = System(flags="--servers 1")
ASYNC, IN_FLIGHT = "--mode async", "--mode async --in-flight 2"


@dataclass(frozen=True)
class Case:
    """A model on a network. The first system is the one that the others are compared with."""

    # Each has a million parameters, unless the script's flags set another width.
    layers: int
    network: Network
    systems: list[System] = field(default_factory=lambda: [DDP, AVERAGE])
    workers: int = 2
    steps: int = 8
    tcp: str = "bbr"
    has_competitor: bool = False
    script_flags: str = ""


def _long_link(loss_percent: float) -> Case:
    return Case(2, Network(2, 100, 80, loss_percent), [DDP, ONE_SERVER, System("gradients", "--servers 1")])


def _shared_link(mbit: int) -> Case:
    return Case(2, Network(2, mbit, 80), [ONE_SERVER], steps=mbit // 5, tcp="cubic", has_competitor=True)


def _computing(*systems: System, script_flags: str = "") -> Case:
    """A step takes about as long as its exchange."""
    network = Network(2, 1000, burst_kib=128)
    return Case(12, network, list(systems), tcp="cubic", script_flags=f"--device-ms 600 {script_flags}")


CASES = {
    "one-node": Case(25, Network(1), [DDP, AVERAGE, UNCHANGED]),
    "small-model": Case(4, Network(1), [DDP, AVERAGE, UNCHANGED], steps=1000, script_flags="--width 150"),
    "six-nodes": Case(2, Network(6, 60, burst_kib=128), workers=6, steps=5, tcp="cubic"),
    "three-per-node": Case(2, Network(2, 60, burst_kib=128), workers=6, steps=5, tcp="cubic"),
    "gigabit": Case(25, Network(2, 1000, burst_kib=128), tcp="cubic"),
    "two-nodes": Case(25, Network(2)),
    "bfloat16": Case(
        4,
        Network(2, 200, burst_kib=128),
        [DDP, AVERAGE, UNCHANGED],
        tcp="cubic",
        script_flags="--dtype bfloat16",
    ),
    "async": Case(25, Network(1), [UNCHANGED, System("ddp", ASYNC)], steps=30),
    "network-threads": Case(25, Network(2), [DDP, System(network_threads=1), System(network_threads=4)]),
    "overlap": _computing(
        AVERAGE, DDP, System("gradients", ASYNC), System("gradients", f"{ASYNC} --overlap")
    ),
    "in-flight": _computing(AVERAGE, System("gradients", IN_FLIGHT), script_flags="--clips"),
    "in-flight-ddp": _computing(UNCHANGED, System("ddp", f"{IN_FLIGHT} --staleness-scaling none")),
    "four-workers": Case(25, Network(1), workers=4),
    "gradients": Case(25, Network(1), [DDP, GRADIENTS]),
    "two-nodes-other": Case(25, Network(2), [DDP, GRADIENTS, System(flags=BF16)]),
    "124M": Case(124, Network(1), steps=3),
    "250M": Case(250, Network(1), steps=3),
    "long-link": _long_link(0),
    "loss-0.1": _long_link(0.1),
    "loss-1": _long_link(1),
    "slow-link": Case(2, Network(2, 10, 80), [ONE_SERVER], steps=3),
    "shared-10": _shared_link(10),
    "shared-100": _shared_link(100),
    "server-nodes": Case(
        8,
        Network(8, 100),
        [DDP, AVERAGE, System(server_nodes=4), System(flags=INT8, server_nodes=4)],
        workers=4,
        steps=3,
        tcp="cubic",
    ),
}


def commands(case: Case, system: System) -> list[list[str]]:
    """The commands of one training run."""
    python, windlass = sys.executable, "windlass"
    if system.environment:
        python, windlass = (str(system.environment / "bin" / name) for name in ("python", "windlass"))
    module = ["-m", "windlass"] if system.way == "ddp" and system != DDP else []
    script = ["--", python, *module, str(SCRIPT), system.way, str(case.layers), str(case.steps)]
    script += case.script_flags.split()
    flags = ["--workers", str(case.workers), *system.arguments()]
    if case.network.nodes == 1 and system == DDP:
        torchrun = ["-m", "torch.distributed.run", "--nproc-per-node", str(case.workers)]
        return [[*networks.on_node(0), sys.executable, *torchrun, *script[2:]]]
    if case.network.nodes == 1:
        return [[*networks.on_node(0), windlass, "train", *flags, *script]]
    result = []
    for rank in range(case.workers + system.server_nodes):
        node = rank // max(case.workers // case.network.nodes, 1)
        if system == DDP:
            master = [f"MASTER_ADDR={networks.address(0)}", "MASTER_PORT=29500", "GLOO_SOCKET_IFNAME=eth0"]
            command = [f"RANK={rank}", f"WORLD_SIZE={case.workers}", *master, *script[1:]]
        else:
            join = [windlass, "join", "run", "--host", networks.address(node), "--connect-timeout", "2min"]
            command = [f"WINDLASS_RANK={rank}", *join, *flags, *script]
        result.append([*networks.on_node(node), "env", *system.variables(), *command])
    return result


def resident_gigabytes() -> float:
    """The resident memory of all other processes in this PID namespace, with shared memory counted once."""
    kibibytes = 0.0
    for file in Path("/proc").glob("[0-9]*/status"):
        try:
            sizes = re.findall(r"Rss(\w+):\s+(\d+)", file.read_text()) if file.parent.name != "1" else []
        except OSError:
            continue  # The process has exited.
        # Each window is mapped by two processes.
        kibibytes += sum(int(size) / (2 if kind == "Shmem" else 1) for kind, size in sizes)
    return kibibytes * 1024 / 1e9


def train(case: Case, system: System, directory: Path) -> dict[str, float]:
    """Trains once, and returns the time and the CPU time per step, and the peak memory."""
    log, peak, deadline = directory / "log", 0.0, time.monotonic() + TIMEOUT_S
    with log.open("w") as file:
        ranks = [
            subprocess.Popen(each, cwd=directory, stdout=file, stderr=file) for each in commands(case, system)
        ]
    while (
        None in (codes := [rank.poll() for rank in ranks]) and not any(codes) and time.monotonic() < deadline
    ):
        peak = max(peak, resident_gigabytes())
        time.sleep(0.1)
    seconds = re.search(r"seconds per step: ([\d.]+)", log.read_text())
    if seconds is None or set(codes) != {0}:
        sys.exit(f"{log.read_text()}\n{system} has failed or timed out, with exit codes {codes}")
    return {"s per step": float(seconds[1]), "GB at most": peak} | cpu_times(log.read_text())


def cpu_times(log: str) -> dict[str, float]:
    """The CPU time per step of all threads, and of the busiest ones. A script's thread does some I/O too."""
    threads = json.loads(re.findall(r"CPU ms per step: ({.*?})", log)[0])
    scripts = {name for name in threads if name.startswith(("python", "pt_main"))}
    return {
        "CPU ms": sum(threads.values()),
        "in a script's thread": max(threads[name] for name in scripts),
        "in the busiest other thread": max(threads[name] for name in threads.keys() - scripts),
    }


def train_beside_tcp(case: Case, system: System, directory: Path) -> dict[str, float]:
    """Also returns the share of the link that a TCP flow gets in the middle half of the run."""
    assert case.network.mbit is not None
    receive = [*networks.on_node(0), sys.executable, "-c", RECEIVER]
    with subprocess.Popen(receive, stdout=subprocess.PIPE, text=True) as receiver:
        sender = subprocess.Popen([*networks.on_node(1), sys.executable, "-c", SENDER, networks.address(0)])
        figures = train(case, system, directory)
        for process in sender, receiver:
            process.kill()
        counts = [int(line) for line in receiver.communicate()[0].split()]
        sender.wait()
    middle = counts[len(counts) // 4 : 3 * len(counts) // 4]
    return figures | {"of the link for TCP": 8 * statistics.mean(middle) / (case.network.mbit * 1e6)}


def measure(case: Case, system: System) -> dict[str, float]:
    """Trains once on a new network."""
    with networks.connected(case.network, case.tcp), tempfile.TemporaryDirectory() as directory:
        figures = (train_beside_tcp if case.has_competitor else train)(case, system, Path(directory))
        if case.network.round_trip_ms:
            figures["of bytes dropped"] = networks.dropped_fraction()
        if case.network.round_trip_ms and system != DDP:
            # QUIC retransmits what it declares lost, whether or not the link has dropped it.
            status = json.loads(Path(directory, "run/last-status.json").read_text())["status"]
            figures["of worker 1's packets resent"] = status["workers"][1]["packet_loss"]
    return figures


def main() -> None:
    """Prints one line for each case and system."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of {', '.join(CASES)} (default: all)")
    parser.add_argument("--repeats", type=int, default=5, help="runs of each system (default: 5)")
    parser.add_argument(
        "--against",
        type=Path,
        action="append",
        default=[],
        metavar="VENV",
        help="also run the Windlass in this virtual environment",
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"unknown case {min(unknown)}")
    networks.isolate()
    for name in arguments.cases or CASES:
        case = CASES[name]
        others = [
            replace(system, environment=path.absolute())
            for path in arguments.against
            for system in case.systems
            if system != DDP
        ]
        case = replace(case, systems=case.systems + others)
        repeats = [[measure(case, system) for system in case.systems] for _ in range(arguments.repeats)]
        for index, system in enumerate(case.systems):
            runs = [repeat[index] for repeat in repeats]
            figures = [f"{statistics.median(run[key] for run in runs):.4g} {key}" for key in runs[0]]
            if index > 0:
                ratios = (repeat[0]["s per step"] / repeat[index]["s per step"] for repeat in repeats)
                figures.append(f"{statistics.median(ratios):.2f} times the throughput of {case.systems[0]}")
            print(f"{name}, {system}: {', '.join(figures)}", flush=True)


if __name__ == "__main__":
    main()
