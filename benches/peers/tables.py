"""Compares embedding tables with one process, with DDP, and with TensorFlow's parameter server.

    python benches/peers/tables.py [--tensorflow PYTHON] [--repeats N]

The systems take turns, and each figure is the median of the repeats. Requires PyTorch.
"""

import argparse
import re
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
MILLION = 1_000_000


def systems(tensorflow: Path | None) -> dict[str, list[object]]:
    """Returns the command of each system, without the number of steps."""
    script = HERE / "table_steps.py"
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", 2]

    def windlass(mode: str, rows: int) -> list[object]:
        return [
            "windlass",
            "train",
            "--workers",
            2,
            "--mode",
            mode,
            "--",
            sys.executable,
            script,
            "table",
            rows,
        ]

    commands: dict[str, list[object]] = {
        "one process, nn.Embedding": [sys.executable, script, "sparse", MILLION],
        "one process, Windlass's module": [sys.executable, script, "table", MILLION],
        "Windlass, sync": windlass("sync", MILLION),
        "Windlass, sync, 10 million rows": windlass("sync", 10 * MILLION),
        "Windlass, async": windlass("async", MILLION),
        "DDP": [*torchrun, script, "ddp", MILLION],
    }
    if tensorflow is not None:
        start = [tensorflow.absolute(), HERE / "tensorflow/table_steps.py"]
        commands |= {f"TensorFlow, {steps} per call": [*start, steps, MILLION] for steps in (1, 30)}
    return commands


def milliseconds_per_step(command: list[object]) -> float:
    """Runs a system in an empty directory."""
    with tempfile.TemporaryDirectory() as directory:
        done = subprocess.run(
            list(map(str, command)), cwd=directory, capture_output=True, text=True, timeout=600
        )
    found = re.search(r"seconds per step: (\S+?);", done.stdout)
    if found is None:
        sys.exit(f"error: {command} failed:\n{done.stderr}")
    return 1000 * float(found[1])


def main() -> None:
    """Prints the step time of each system."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--tensorflow", type=Path, help="a Python with tensorflow/requirements.txt installed")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=1500, help="the timed steps of each worker")
    args = parser.parse_args()
    commands = systems(args.tensorflow)
    rounds = [
        [milliseconds_per_step([*c, args.steps]) for c in commands.values()] for _ in range(args.repeats)
    ]
    for name, times in zip(commands, zip(*rounds, strict=True), strict=True):
        print(f"{name:34} {statistics.median(times):6.2f} ms per step ({min(times):.2f} to {max(times):.2f})")


if __name__ == "__main__":
    main()
