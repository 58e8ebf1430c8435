"""Fills an embedding table, stops the run, resumes it on more servers, and reports the memory that it took.

    python benches/peers/table_capacity.py [--rows N] [--directory DIR]

Every row gets one Adagrad step before the checkpoint and one after it, and every exported row is checked.
The default of 100 million rows needs 10 GB of memory and 25 GB of disk. Requires Linux and PyTorch.
"""

import argparse
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
from safetensors import safe_open

import windlass.torch

DIM, WORKERS, BATCH = 8, 2, 50_000
# A row, its Adagrad state, and 16 bytes for its id and its index entry.
RAW_BYTES = 4 * 2 * DIM + 16
# Odd, so multiplying by it spreads distinct numbers over all 64 bits without collisions.
SPREAD = 0x1E37_79B9_7F4A_7C15


def peak_bytes(process: str) -> int:
    """Returns the most resident memory that a process has had."""
    return 1024 * int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process}/status").read_text())[0])


def server_peaks(launcher: int) -> dict[str, int]:
    """Returns the peak memory of each of a launcher's servers that is still running."""
    try:
        children = " ".join(file.read_text() for file in Path(f"/proc/{launcher}/task").glob("*/children"))
        names = {child: Path(f"/proc/{child}/comm").read_text().strip() for child in children.split()}
        return {child: peak_bytes(child) for child, name in names.items() if name == "windlass-ps"}
    except (OSError, IndexError):
        return {}


def train(rows: int) -> None:
    """Runs as a worker, and makes two passes over all ids."""
    table, steps = windlass.torch.Embedding(dim=DIM, init_range=0), rows // (WORKERS * BATCH)
    optimizer = torch.optim.Adagrad(table.parameters(), lr=1)
    windlass.torch.join(table, optimizer)
    for step in windlass.steps(2 * steps):
        first = (step % steps * WORKERS + windlass.rank()) * BATCH
        optimizer.zero_grad()
        table(SPREAD * torch.arange(first, first + BATCH)).sum().neg().backward()
        optimizer.step()
        if step + 1 in (steps // 10, steps):
            print(
                f"worker memory at {(step + 1) * WORKERS * BATCH:,} rows: {peak_bytes('self') / 1e6:.0f} MB"
            )
        if step + 1 == steps:
            Path("full").touch()
    windlass.torch.finish(table)


def launch(directory: Path, flags: str, rows: int, stops: bool) -> None:
    """Runs the launcher, until the table is full if `stops`, and prints the servers' peak memory."""
    script = [sys.executable, str(Path(__file__).resolve()), "--rows", str(rows)]
    began, peaks, is_stopping = time.monotonic(), {}, False
    with subprocess.Popen(["windlass", "train", *flags.split(), "--", *script], cwd=directory) as launcher:
        while launcher.poll() is None:
            peaks |= server_peaks(launcher.pid)
            if stops and not is_stopping and (is_stopping := (directory / "full").exists()):
                launcher.terminate()
            time.sleep(0.05)
    if launcher.returncode != (130 if stops else 0):
        sys.exit(f"error: the launcher exited with code {launcher.returncode}")
    per_row, seconds = sum(peaks.values()) / rows, time.monotonic() - began
    print(
        f"{len(peaks)} servers, {seconds:.0f} s: {per_row:.1f} bytes per row, ratio {per_row / RAW_BYTES:.2f}"
    )


def check_export(file: Path, rows: int) -> None:
    """Checks that every id is there once, and has had exactly two steps with its optimizer state."""
    with safe_open(file, "numpy") as exported:
        numbers = exported.get_tensor("ids").view(np.uint64) * np.uint64(pow(SPREAD, -1, 1 << 64))
        assert np.array_equal(np.sort(numbers), np.arange(rows, dtype=np.uint64))
        weight = exported.get_tensor("weight")
        np.testing.assert_allclose([weight.min(), weight.max()], 1 + 0.5**0.5, rtol=1e-6)
    print(f"all {rows:,} exported rows are correct")


def main() -> None:
    """Runs the benchmark, or under the launcher, one of its workers."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rows", type=int, default=100_000_000, help="a multiple of a million")
    parser.add_argument("--directory", help="where the temporary run directory is created")
    args = parser.parse_args()
    if args.rows <= 0 or args.rows % 1_000_000:
        parser.error("--rows must be a multiple of a million")
    if not windlass.is_alone():
        return train(args.rows)
    with tempfile.TemporaryDirectory(dir=args.directory) as directory:
        launch(Path(directory), f"--run-dir run --workers {WORKERS} --servers 2", args.rows, stops=True)
        launch(Path(directory), "--resume run --servers 3", args.rows, stops=False)
        check_export(Path(directory, "run/model.tables.safetensors"), args.rows)


if __name__ == "__main__":
    main()
