"""Measures what the dashboard of a run with many workers costs: the browser, and the run itself.

dashboard_cost.py [WORKERS [PAIRS]]. Each worker is a process whose steps take an emulated 200 ms.
"""

import statistics
import sys
import time
from pathlib import Path

from watching import TABS, Site, children, until

SECONDS = 6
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


def cores(site: Site, processes: list[int], is_watched: bool) -> float:
    """The cores that these processes keep busy, watched by a client that draws nothing, or by none."""
    if is_watched:
        dashboard = site.start("dashboard", "--listen", "127.0.0.1:0")
        site.address = dashboard.stdout.readline().strip()
        site.get("metrics")
    began, before = time.monotonic(), busy_s(processes)
    for _ in range(SECONDS):
        time.sleep(1)
        if is_watched:
            site.get("metrics")
    took, busy = time.monotonic() - began, busy_s(processes) - before
    if is_watched:
        dashboard.terminate()
        # The coordinator goes on sampling until it has noticed.
        time.sleep(11)
    return busy / took


def main(workers: int = 200, pairs: int = 8) -> None:
    """Prints the costs."""
    with Site() as site:
        rows = "".join(f"{i % 7},{i % 5},{i % 2}\n" for i in range(10 * workers))
        (site.folder / "few.csv").write_text(f"x,y,label\n{rows}")
        run = site.train(
            "many",
            f"--data few.csv --model mlp:2-64-2 --mode fedbuff --buffer 20 --workers {workers} "
            f"--clients {workers} --step-time const:200ms --passes 1e5 --evaluate-every 100000 "
            "--checkpoint-every never",
        )
        until((site.folder / "runs/many/evaluations.jsonl").exists)
        time.sleep(15)
        first, processes = site.address, children(run)
        found = [[cores(site, processes, is_watched) for is_watched in (False, True)] for _ in range(pairs)]
        ratios = sorted(watched / alone for alone, watched in found)
        print(f"servers and workers take {found[0][0]:.2f} cores; watched", end=" ")
        print(f"{statistics.median(ratios):.3f} of that ({ratios[0]:.3f} to {ratios[-1]:.3f})")
        site.address = first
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
