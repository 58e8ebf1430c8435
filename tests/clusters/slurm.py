"""Runs examples/slurm/train.sbatch on the nodes of cluster.sh. Usage: slurm.py preemption|time-limit

The job has two servers and three workers. After Slurm stops it, it must resume and finish without help,
and may repeat at most 10 s of training.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
MAX_REPEATED_S = 10


def output_of(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def wait_for(what: str, timeout_s: int, condition: Callable[[], bool]) -> None:
    end = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > end:
            logs = "".join(path.read_text() for path in Path().glob("slurm-*.out"))
            sys.exit(f"error: timed out after {timeout_s} s waiting until {what}\n{logs}")
        time.sleep(0.2)
    print(what, flush=True)


def repeated_seconds(run: Path) -> list[float]:
    """Returns, for each resume, the seconds between the restored checkpoint and the last push."""
    checkpoints: dict[int, int] = {}
    last_push, lost = 0, []
    for event in map(json.loads, (run / "events.jsonl").open()):
        match event["event"]:
            case "applied":
                last_push = event["at_us"]
            case "checkpoint":
                checkpoints[event["number"]] = event["at_us"]
            case "restored" if event["checkpoint"]:
                lost.append(max(0.0, (last_push - checkpoints[event["checkpoint"]]) / 1e6))
            case "restored":
                sys.exit("error: no final checkpoint was saved, so the run restarted from the beginning")
    return lost


def main() -> None:
    os.environ["WINDLASS_DATA"] = f"{REPOSITORY}/data/mnist"
    preempted = sys.argv[1] == "preemption"
    # The slow links stretch each epoch to about 7 s.
    flags = ["--servers=2", "--model=softmax", "--link-rate=20mbit", "--checkpoint-every=1000s"]
    flags.append("--epochs=1" if preempted else "--epochs=8")
    limits = [] if preempted else ["--time=1", "--signal=B:USR1@30"]
    example = f"{REPOSITORY}/examples/slurm/train.sbatch"
    job = output_of("sbatch", "--parsable", *limits, example, *flags).strip()
    run = Path("runs", job)

    def state() -> tuple[str, int]:
        text = output_of("scontrol", "show", "job", job)
        found = re.search(r"JobState=(\w+).* Restarts=(\d+)", text, re.DOTALL)
        assert found, text
        return found[1], int(found[2])

    def has_trained() -> bool:
        events = run / "events.jsonl"
        return events.exists() and '"applied"' in events.read_text()

    wait_for("the job is training", 30, has_trained)
    if preempted:
        time.sleep(2)
        subprocess.run(["srun", "--partition=high", "--nodes=3", "true"], check=True)
    wait_for("the job was stopped", 120, lambda: state()[1] > 0)
    active = "PENDING", "RUNNING", "SIGNALING", "COMPLETING"
    wait_for("the job has ended", 300, lambda: state()[0] not in active)
    print(Path(f"slurm-{job}.out").read_text(), flush=True)

    lost = repeated_seconds(run)
    print(f"state {state()}; seconds repeated: {lost}")
    summary = json.loads((run / "summary.json").read_text())
    assert state() == ("COMPLETED", len(lost)) and summary["completed"] and summary["workers"] == 3, summary
    assert max(lost) <= MAX_REPEATED_S


main()
