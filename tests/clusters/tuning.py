"""Runs examples/tuning on the nodes of cluster.sh. Usage: tuning.py optuna|ray|table

`table` measures how each tuner distributes the trials of forest.py over one, two and three nodes, from the
start of the first trial to the end of the last. The nodes share one machine's cores, so each trial is timed
once and then replaced by a sleep of that length.
"""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
EXAMPLES = REPOSITORY / "examples/tuning"
sys.path += [str(EXAMPLES), str(REPOSITORY / "tests/clusters")]

import emulated  # noqa: E402
import forest  # noqa: E402


def tune(tuner: str, nodes: int, module: str, trials: int) -> str:
    """Runs the example with one trial at a time on each node, and returns its output."""
    command = ["srun", f"--nodes={nodes}", "--ntasks-per-node=1"]
    if tuner == "ray":
        command += [
            "ray",
            "symmetric-run",
            "--address=n1:6379",
            f"--min-nodes={nodes}",
            "--num-cpus=1",
            "--",
        ]
    command += ["python", f"{EXAMPLES}/with_{tuner}.py", module, str(trials)]
    if tuner == "optuna":
        command.append(f"{module}-{nodes}.journal")
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode:
        sys.exit(f"error: exit code {done.returncode}: {' '.join(command)}\n{done.stdout[-5000:]}")
    return done.stdout


def check(tuner: str) -> None:
    """Tunes the random forest, starting with its defaults, and then a Windlass run."""
    output = tune(tuner, 1, "forest", 2)
    assert "2 trials, best accuracy 0.9390 with" in output and f"with {forest.DEFAULTS}" in output, output
    output = tune(tuner, 3, "training", 4)
    best = re.search(r"4 trials, best accuracy (0\.\d+) with", output)
    assert best and float(best[1]) > 0.95, output
    print(f"{tuner}: {best[0]} ...")


def seconds_alone() -> dict[str, float]:
    """Runs each trial of the forest, and returns its CPU time."""
    seconds = {}
    for config in forest.FIRST:
        started = time.process_time()
        (accuracy,) = forest.accuracies(config)
        seconds[emulated.key(config)] = time.process_time() - started
        print(f"{seconds[emulated.key(config)]:5.2f} s  {accuracy:.4f}  {config}", flush=True)
    return seconds


def table() -> None:
    seconds = seconds_alone()
    emulated.SECONDS.write_text(json.dumps(seconds))
    print(f"\n{len(seconds)} trials, {sum(seconds.values()):.0f} s in total\n")
    print("| | nodes | time | speedup | Karp-Flatt |\n|---|---|---|---|---|")
    for tuner in "optuna", "ray":
        one = 0.0
        for nodes in 1, 2, 3:
            emulated.RAN.unlink(missing_ok=True)
            tune(tuner, nodes, "emulated", len(seconds))
            moments = [float(moment) for moment in emulated.RAN.read_text().split()]
            time_s = max(moments) - min(moments)
            one = one or time_s
            # The Karp-Flatt metric, the serial fraction of the work: (1/S - 1/p) / (1 - 1/p).
            serial = f"{(time_s / one - 1 / nodes) / (1 - 1 / nodes):.2f}" if nodes > 1 else ""
            print(f"| {tuner} | {nodes} | {time_s:.0f} s | {one / time_s:.2f} | {serial} |", flush=True)


def main() -> None:
    os.environ |= {
        "PYTHONPATH": ":".join(sys.path[-2:]),
        "TRIAL_SECONDS": str(emulated.SECONDS.absolute()),
        "WINDLASS_DATA": f"{REPOSITORY}/data/mnist",
        # Ray stores results and its token in the home directory, and temporary files on each node.
        "HOME": os.getcwd(),
        "RAY_TMPDIR": "/run/tmp",
        "RAY_USAGE_STATS_ENABLED": "0",
    }
    if sys.argv[1] != "optuna":
        subprocess.run(["ray", "get-auth-token", "--generate"], check=True, stdout=subprocess.DEVNULL)
    if sys.argv[1] == "table":
        table()
    else:
        check(sys.argv[1])


main()
