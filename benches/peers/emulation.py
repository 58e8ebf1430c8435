"""Compares each mode's throughput on emulated links with that on shaped links. Requires root.

    cargo build --release --workspace --bin long-link && python benches/peers/emulation.py

Three workers and one server each have a network namespace. The emulated run has them all on loopback.
"""

import json
import subprocess
import tempfile
from pathlib import Path

import networks
from networks import Network, address, on_node

DATA = Path(__file__).resolve().parents[2] / "data/mnist"
CLUSTER = ["--servers=1", "--workers=3"]
MODES = {
    "sync": "--epochs 0.3",
    "async": "--epochs 0.3",
    "fedavg": "--rounds 60 --clients 3 --cohort 3 --local-steps 5",
}
LINKS = {
    "--link-rate 20mbit --server-link-rate 20mbit": (networks.connected, Network(4, mbit=20, burst_kib=3)),
    "--link-rate 100mbit --link-latency 40ms": (networks.star, Network(4, mbit=100, round_trip_ms=40)),
}


def run_together(directory: Path, *commands: list[str]) -> None:
    """Runs the commands at the same time, and shows their output only if one fails."""
    with (directory / "log").open("w") as log:
        processes = [subprocess.Popen(command, cwd=directory, stdout=log, stderr=log) for command in commands]
    if any(process.wait() for process in processes):
        raise SystemExit((directory / "log").read_text())


def train_on_nodes(directory: Path, flags: list[str]) -> None:
    """Trains with the server on node 0, into the run directory `shaped`."""
    run_together(
        directory,
        ["windlass", "identities", "--out=ids", *CLUSTER],
        ["windlass", "plan", "--out=plan.toml", *flags],
    )
    commands = [["windlass-ps", "--identity=ids/server-0.pem", "--plan=plan.toml", "--run-dir=shaped"]]
    commands += [["windlass-worker", f"--identity=ids/worker-{n}.pem"] for n in range(3)]
    coordinator = f"--coordinator={address(0)}:7171"
    run_together(directory, *([*on_node(n), *command, coordinator] for n, command in enumerate(commands)))


def main() -> None:
    networks.isolate()
    print("| Links | Mode | Shaped, examples/s | Emulated | Difference |\n|---|---|---|---|---|")
    for emulation, (create, network) in LINKS.items():
        for mode, budget in MODES.items():
            flags = [*CLUSTER, "--model=softmax", f"--data={DATA}", f"--mode={mode}", *budget.split()]
            with create(network, "cubic"), tempfile.TemporaryDirectory() as name:
                train_on_nodes(Path(name), flags)
                local = [*on_node(0), "windlass", "train", "--run-dir=emulated", *flags, *emulation.split()]
                run_together(Path(name), local)
                shaped, emulated = (
                    json.loads(Path(name, run, "summary.json").read_text())["examples_per_s"]
                    for run in ("shaped", "emulated")
                )
            figures = f"{shaped:,.0f} | {emulated:,.0f} | {emulated / shaped - 1:+.0%}"
            print(f"| `{emulation}` | {mode} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
