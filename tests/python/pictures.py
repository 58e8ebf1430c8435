"""Takes screenshots of every dashboard page from real runs, at three widths and in both color schemes.

Usage: pictures.py DIRECTORY. The output includes dashboard.png, timeline.png and study.png, which the
manual uses.
"""

import sys
import tempfile
from pathlib import Path

from studies import Study
from watching import WIDTHS, Dashboard, layout_problems
from workspace import ROOT, until

FEDERATED = (
    "--mode fedavg --clients 30 --cohort 6 --ask 8 --quorum 3 --client-dropout 0.1 --partition dirichlet:3 "
    "--rounds 30 --client-holdout 0.1 --keep all --link-rate 300mbit --workers 4"
)
STRAGGLER = (
    "--workers 4 --replicas 1 --step-time const:25ms --slow-workers 1 --slow-factor 2 --link-rate 200mbit "
    "--push-codec int8 --pull-codec int8 --evaluate-every 6000 --checkpoint-every 10s --epochs 10"
)
PAGES = {
    "runs": "/?over=bytes",
    "run": "runs/straggler",
    "network": "runs/straggler/network",
    "workers": "runs/straggler/workers",
    "servers": "runs/straggler/servers",
    "rounds": "runs/federated/rounds",
}


def start_study(dashboard: Dashboard) -> None:
    """Starts the deployment guide's study with a combiner, and waits for its fifth round."""
    study, example = Study(dashboard, "runs/study"), ROOT / "examples/study"
    dashboard.run(sys.executable, example / "split.py", "oslo", "lund")
    script = [sys.executable, example / "train.py"]
    study.serve(f"{study.describe(*script, 'oslo.npz')} --sites 1 --rounds 8")
    north = study.combiner("north", range(2))
    for site, data in enumerate(["oslo.npz", "lund.npz"]):
        north.join(f"s{site}", "--", *script, data)
    until(lambda: len(study.events("validated")) > 5)


def main(directory: str) -> None:
    """Writes the screenshots, and exits with an error if a page has layout problems."""
    problems = []
    with tempfile.TemporaryDirectory() as work, Dashboard(Path(work)) as dashboard:
        dashboard.start_run("async", "--mode async --epochs 2 --evaluate-every 6000").finish()
        dashboard.start_run("federated", FEDERATED).finish()
        page = dashboard.open_browser()
        start_study(dashboard)
        page.goto("runs/study")
        page.screenshot(path=Path(directory, "study.png"))
        dashboard.start_run("straggler", STRAGGLER)
        until(lambda: dashboard.api("straggler")["examples"] > 90_000)
        for name, file, height in [("run", "dashboard.png", 640), ("workers", "timeline.png", 820)]:
            page.set_viewport_size({"width": 1360, "height": height})
            page.goto(PAGES[name])
            page.screenshot(path=Path(directory, file))
        for name, path in PAGES.items():
            page.goto(path)
            for width in WIDTHS:
                page.set_viewport_size({"width": width, "height": 600})
                problems += [f"{name} at {width}: {problem}" for problem in layout_problems(page)]
                for scheme in "light", "dark":
                    page.emulate_media(color_scheme=scheme)
                    page.screenshot(path=Path(directory, f"{name}-{width}-{scheme}.png"), full_page=True)
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main(*sys.argv[1:])
