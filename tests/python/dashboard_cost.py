"""Measures the overhead of the dashboard for a run with many workers, in the run and in the browser.

Usage: dashboard_cost.py [WORKERS [PAIRS]]. Each worker is a process with an emulated step time of 500 ms.
"""

import statistics
import sys
import tempfile
import time
from pathlib import Path

from watching import TABS, Dashboard, children
from workspace import Process, until

SECONDS = 10
# After this long without a request, the dashboard has disconnected from a run.
IDLE_TIMEOUT_S = 11
# Records the size of each page update in bytes, and the milliseconds until its layout is done.
TIME_UPDATES = """() => {
  window.changes = [];
  events.onmessage = (event) => {
    const began = performance.now();
    update(event);
    document.body.offsetHeight;
    changes.push([performance.now() - began, event.data.length]);
  };
}"""


def cpu_seconds(processes: list[int]) -> float:
    """The total CPU time of these processes, in seconds."""
    files = [file for process in processes for file in Path(f"/proc/{process}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


def start(dashboard: Dashboard, name: str, workers: int) -> Process:
    """Starts a federated run, which has every dashboard page, and waits until it is training."""
    rows = "".join(f"{i % 7},{i % 5},{i % 2}\n" for i in range(10 * workers))
    (dashboard.path / f"{name}.csv").write_text(f"x,y,label\n{rows}")
    run = dashboard.start_run(
        name,
        f"--data {name}.csv --model mlp:2-64-2 --mode fedbuff --buffer 20 --workers {workers} "
        f"--clients {workers} --step-time const:500ms --epochs 1e5 --evaluate-every 100000",
    )
    log = dashboard.path / f"runs/{name}/events.jsonl"
    until(lambda: log.exists() and '"progress"' in log.read_text())
    return run


def relative_cpu_time(dashboard: Dashboard, name: str, observed: list[int], other: list[int]) -> float:
    """The CPU time of a run whose API is polled, relative to that of an unobserved run in the same period."""
    time.sleep(IDLE_TIMEOUT_S)
    dashboard.api(name)
    before = cpu_seconds(observed), cpu_seconds(other)
    for _ in range(SECONDS):
        time.sleep(1)
        dashboard.get(f"api/v1/runs/{name}")
    return (cpu_seconds(observed) - before[0]) / (cpu_seconds(other) - before[1])


def main(workers: int = 200, pairs: int = 3) -> None:
    """Prints the measurements."""
    with tempfile.TemporaryDirectory() as work, Dashboard(Path(work)) as dashboard:
        # The machine's speed varies by more than the overhead, so two identical runs train concurrently and
        # take turns being observed.
        runs = [start(dashboard, name, workers) for name in ("many", "twin")]
        many, twin = map(children, runs)
        for _ in range(pairs):
            both = [
                relative_cpu_time(dashboard, "many", many, twin),
                relative_cpu_time(dashboard, "twin", twin, many),
            ]
            print(f"CPU time, observed / unobserved: {statistics.geometric_mean(both):.3f}")
        runs[1].stop()
        page = dashboard.open_browser()
        for tab in TABS:
            page.goto(f"runs/many{tab}")
            page.wait_for_timeout(1000)
            page.evaluate(TIME_UPDATES)
            page.wait_for_timeout(1000 * SECONDS)
            times, sizes = zip(*page.evaluate("changes"), strict=True)
            print(
                f"{tab or '/'}: {statistics.median(times):.0f} ms per update, max {max(times):.0f};",
                end=" ",
            )
            print(f"{sum(sizes) / SECONDS / 1e3:.0f} kB/s")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
