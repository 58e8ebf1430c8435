"""Measures what the dashboard of a run with many workers costs: the browser, and the run itself.

dashboard_cost.py [WORKERS [PAIRS]]. Each worker is a process whose steps take an emulated 500 ms.
"""

import statistics
import subprocess
import sys
import time
from pathlib import Path

from watching import TABS, Site, children, until

SECONDS = 10
# By then the dashboard has let go of a run that nobody asks for.
UNSEEN_S = 11
# Notes the bytes of each change of a page, and the milliseconds until it is laid out.
TIMED = """() => {
  window.changes = [];
  events.onmessage = (event) => {
    const began = performance.now();
    update(event);
    document.body.offsetHeight;
    changes.push([performance.now() - began, event.data.length]);
  };
}"""


def busy_s(processes: list[int]) -> float:
    """The processor time of these processes so far."""
    files = [file for process in processes for file in Path(f"/proc/{process}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


def start(site: Site, name: str, workers: int) -> subprocess.Popen[str]:
    """Starts a run that has all pages, and waits until it trains."""
    rows = "".join(f"{i % 7},{i % 5},{i % 2}\n" for i in range(10 * workers))
    (site.folder / f"{name}.csv").write_text(f"x,y,label\n{rows}")
    run = site.train(
        name,
        f"--data {name}.csv --model mlp:2-64-2 --mode fedbuff --buffer 20 --workers {workers} "
        f"--clients {workers} --step-time const:500ms --passes 1e5 --evaluate-every 100000",
    )
    log = site.folder / f"runs/{name}/events.jsonl"
    until(lambda: log.exists() and '"progress"' in log.read_text())
    return run


def beside(site: Site, name: str, watched: list[int], other: list[int]) -> float:
    """The processor time of a run whose API is read, as a multiple of another's in the same seconds."""
    time.sleep(UNSEEN_S)
    site.api(name)
    before = busy_s(watched), busy_s(other)
    for _ in range(SECONDS):
        time.sleep(1)
        site.get(f"api/v1/runs/{name}")
    return (busy_s(watched) - before[0]) / (busy_s(other) - before[1])


def main(workers: int = 200, pairs: int = 3) -> None:
    """Prints the costs."""
    with Site() as site:
        # The machine's speed changes by more than what is measured. So two equal runs go on side by side,
        # and each is watched in turn.
        runs = [start(site, name, workers) for name in ("many", "twin")]
        many, twin = map(children, runs)
        for _ in range(pairs):
            both = [beside(site, "many", many, twin), beside(site, "twin", twin, many)]
            print(f"watched, a run takes {statistics.geometric_mean(both):.3f} of the processor time")
        runs[1].terminate()
        runs[1].wait()
        page = site.browser()
        for tab in TABS:
            page.goto(f"runs/many{tab}")
            page.wait_for_timeout(1000)
            page.evaluate(TIMED)
            page.wait_for_timeout(1000 * SECONDS)
            times, sizes = zip(*page.evaluate("changes"), strict=True)
            print(
                f"{tab or '/'}: {statistics.median(times):.0f} ms a change, at most {max(times):.0f};",
                end=" ",
            )
            print(f"{sum(sizes) / SECONDS / 1e3:.0f} kB/s")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
