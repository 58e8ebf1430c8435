"""Times each way to train with Windlass beside its natural peer, with two workers on this machine.

    python benches/peers/interfaces.py [WAY]... [--sizes small,large] [--repeats N]

The scripts are in ways/. The two systems take turns, and each figure is the median of the repeats. A cell
shows Windlass's figure and then the peer's, and a ratio above 1 means that Windlass is better. Requires
Linux, root, iproute2, the packages of tests/requirements-ci.txt, and `flwr[simulation]`.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import networks
from sizes import resident_gigabytes

SCRIPTS = Path(__file__).resolve().with_name("ways")
TIMEOUT_S = 600
# The first steps of a run compile, allocate and check, so this fraction does not count for the throughput.
WARM_UP = 0.2
TELEMETRY_OFF = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "HF_HUB_DISABLE_TELEMETRY": "1",
}


class Size(NamedTuple):
    """A model, and the lengths of a data-parallel run and of a federated one."""

    width: int
    layers: int
    steps: int
    rounds: int


class Way(NamedTuple):
    """The shell commands of both systems. A way with clients counts rounds instead of steps."""

    windlass: str
    peer: str
    clients: int = 0


class Figures(NamedTuple):
    """The costs of a run."""

    step_ms: float
    first_step_s: float
    peak_gb: float


def _unchanged(script: str) -> str:
    return f"windlass train --workers 2 -- python -m windlass $WAYS/{script}"


def _torchrun(script: str) -> str:
    return f"python -m torch.distributed.run --nproc-per-node 2 $WAYS/{script}"


def _two_processes(script: str) -> str:
    return f"RANK=1 python $WAYS/{script} own & RANK=0 python $WAYS/{script} own; wait $!"


SIZES = {
    "small": Size(96, 8, 600, 15),
    "large": Size(768, 24, 25, 6),
    "25M": Size(1000, 25, 25, 6),
    "124M": Size(1000, 124, 12, 3),
}
DDP, SIMULATOR = _torchrun("with_loop.py ddp"), "python $WAYS/with_flower.py"
# Describing the model and inviting the sites count toward the time to the first step.
STUDY = """
    windlass describe --out first.safetensors -- python $WAYS/with_clients.py 1
    windlass serve study --init-from first.safetensors --address 127.0.0.1:7171 --sites 2 --rounds $STEPS &
    server=$!
    until windlass invite study a b; do sleep 0.05; done
    windlass site a.invite -- python $WAYS/with_clients.py 0 &
    windlass site b.invite -- python $WAYS/with_clients.py 1
    wait $! && wait $server
"""
WAYS = {
    "plain": Way(_unchanged("with_loop.py plain"), DDP),
    "join": Way("windlass train --workers 2 -- python $WAYS/with_loop.py join", DDP),
    "ddp": Way(_unchanged("with_loop.py ddp"), DDP),
    "trainer": Way(_unchanged("with_trainer.py"), _torchrun("with_trainer.py")),
    "lightning": Way(_unchanged("with_lightning.py"), _torchrun("with_lightning.py")),
    "keras": Way(_unchanged("with_keras.py"), _two_processes("with_keras.py")),
    "jax": Way("windlass train --workers 2 -- python $WAYS/with_jax.py", _two_processes("with_jax.py")),
    "clients": Way("windlass train --workers 2 --mode fedavg -- python $WAYS/with_clients.py", SIMULATOR, 8),
    "flower": Way("windlass flower $WAYS --workers 2 --clients $CLIENTS", SIMULATOR, 8),
    "study": Way(STUDY, SIMULATOR, 2),
}


def measure(command: str, way: Way, size: Size) -> Figures:
    """Runs one system."""
    steps = size.rounds if way.clients else size.steps
    with tempfile.TemporaryDirectory() as directory:
        log, stamps = Path(directory, "log"), Path(directory, "stamps")
        settings = {"WIDTH": size.width, "LAYERS": size.layers, "STEPS": steps, "CLIENTS": way.clients}
        settings |= {"WAYS": SCRIPTS, "PYTHONPATH": SCRIPTS, "STAMPS": stamps} | TELEMETRY_OFF
        settings["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = os.environ | {name: str(value) for name, value in settings.items()}
        began, peak = time.monotonic(), 0.0
        with log.open("w") as file:
            run = subprocess.Popen(
                ["sh", "-ec", command], cwd=directory, env=environment, stdout=file, stderr=file
            )
        while run.poll() is None and time.monotonic() < began + TIMEOUT_S:
            peak = max(peak, resident_gigabytes())
            time.sleep(0.1)
        times = [float(line) for line in stamps.read_text().split()] if stamps.exists() else []
        if run.returncode != 0 or len(times) != steps:
            sys.exit(f"{log.read_text()}\n`{command}` ended with code {run.returncode} at step {len(times)}")
    timed = times[int(WARM_UP * steps) :]
    return Figures(1000 * (timed[-1] - timed[0]) / (len(timed) - 1), times[0] - began, peak)


def main() -> None:
    """Prints a Markdown table with a row for each way and size."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("ways", nargs="*", metavar="WAY", help=f"any of {', '.join(WAYS)} (default: all)")
    parser.add_argument(
        "--sizes", default="small,large", help=f"any of {', '.join(SIZES)} (default: small,large)"
    )
    parser.add_argument("--repeats", type=int, default=3, help="runs of each system (default: 3)")
    arguments = parser.parse_args()
    if unknown := set(arguments.ways) - set(WAYS) or set(arguments.sizes.split(",")) - set(SIZES):
        parser.error(f"unknown way or size {min(unknown)}")
    networks.isolate()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    print(
        "| Way | Size | ms per step | Ratio | s to the first step | Ratio | Peak GB | Ratio |\n"
        + "|---" * 8
        + "|"
    )
    for name in arguments.ways or WAYS:
        for size in arguments.sizes.split(","):
            way, cells = WAYS[name], []
            runs = [
                [measure(command, way, SIZES[size]) for command in way[:2]] for _ in range(arguments.repeats)
            ]
            for figure in range(len(Figures._fields)):
                own, peer = ([run[system][figure] for run in runs] for system in (0, 1))
                ratio = statistics.median(theirs / ours for ours, theirs in zip(own, peer, strict=True))
                cells += [f"{_rounded(own)} / {_rounded(peer)}", f"{ratio:.2f}"]
            print(f"| {name} | {size} | {' | '.join(cells)} |", flush=True)


def _rounded(figures: list[float]) -> str:
    return f"{float(f'{statistics.median(figures):.3g}'):g}"


if __name__ == "__main__":
    main()
