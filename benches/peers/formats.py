"""Compares the CPU time of training from Parquet and from CSV, and checks that the models are identical.

    pip install pandas pyarrow polars duckdb
    python benches/peers/formats.py [TABLE]...

Each library writes the Parquet file with its defaults. The formats take turns, and each time is a median.
"""

import argparse
import resource
import statistics
import subprocess
import tempfile
from pathlib import Path

import duckdb
import numpy as np
import pandas as pd
import polars as pl

# The numbers of rows, of counters, of ids and of measurements.
TABLES = {
    "clicks": (150_000, 13, 26, 0),
    "long-clicks": (1_500_000, 13, 26, 0),
    "narrow": (20_000, 0, 0, 30),
    "wide": (20_000, 0, 0, 300),
    "long-wide": (200_000, 0, 0, 300),
}


def generate(rows: int, counters: int, ids: int, measurements: int) -> pd.DataFrame:
    """A table with two classes, whose ids follow Zipf's law."""
    rng = np.random.default_rng(0)
    words = np.array([f"{value * 2654435761 % 2**32:08x}" for value in range(100_000)], dtype=object)
    labels = rng.integers(2, size=rows)
    return pd.DataFrame(
        {"label": labels}
        | {f"I{index}": rng.integers(1000, size=rows) for index in range(counters)}
        | {f"C{index}": words[rng.zipf(1.2, rows) % len(words)] for index in range(ids)}
        | {f"x{index}": (rng.normal(size=rows) + 0.3 * labels).round(4) for index in range(measurements)}
    )


def save(table: pd.DataFrame, directory: Path) -> list[Path]:
    """Writes a table as CSV and with each library."""
    files = [directory / name for name in ("csv", "pandas", "polars", "duckdb")]
    pl.from_pandas(table).write_csv(files[0])
    table.to_parquet(files[1])
    pl.from_pandas(table).write_parquet(files[2])
    duckdb.read_parquet(str(files[1])).write_parquet(str(files[3]))
    return files


def train(file: Path, flags: str) -> tuple[float, bytes]:
    """Returns the CPU time of the whole command, and the model."""
    with tempfile.TemporaryDirectory() as directory:
        before, run = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]), Path(directory, "run")
        command = ["windlass", "train", "--data", str(file), "--run-dir", str(run), *flags.split()]
        subprocess.run(command, check=True, capture_output=True)
        seconds = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
        return seconds, b"".join(part.read_bytes() for part in sorted(run.glob("model*.safetensors")))


def main() -> None:
    """Prints a line for each table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("tables", nargs="*", default=list(TABLES), help=", ".join(TABLES))
    parser.add_argument("--flags", default="--model logistic --workers 2 --servers 1 --epochs 1")
    parser.add_argument("--repeats", type=int, default=7)
    arguments = parser.parse_args()
    for name in arguments.tables:
        with tempfile.TemporaryDirectory() as directory:
            files = save(generate(*TABLES[name]), Path(directory))
            turns = [[train(file, arguments.flags) for file in files] for _ in range(arguments.repeats)]
        if len({model for turn in turns for _, model in turn}) > 1:
            raise SystemExit(f"the models of {name} differ")
        medians = [statistics.median(seconds for seconds, _ in runs) for runs in zip(*turns, strict=True)]
        times = (f"{file.name} {median:.2f} s" for file, median in zip(files, medians, strict=True))
        print(f"{name}: {', '.join(times)}", flush=True)


if __name__ == "__main__":
    main()
