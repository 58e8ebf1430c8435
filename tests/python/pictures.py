"""Takes pictures of every page of the dashboard from real runs, at three widths, light and dark.

pictures.py FOLDER. Those of the README are among them: dashboard.png and timeline.png.
"""

import sys
from pathlib import Path

from watching import WIDTHS, Site, misplaced, until

FEDERATED = (
    "--mode fedavg --clients 30 --cohort 6 --ask 8 --quorum 3 --dropout 0.1 --partition dirichlet:3 "
    "--rounds 30 --client-holdout 0.1 --keep all --link-rate 300mbit --workers 4"
)
STRAGGLER = (
    "--workers 4 --replicas 1 --step-time const:25ms --slow-workers 1 --slow-factor 2 --link-rate 200mbit "
    "--push-codec int8 --pull-codec int8 --evaluate-every 6000 --checkpoint-every 10s --passes 10"
)
PAGES = {
    "runs": "/?over=bytes",
    "run": "runs/straggler",
    "network": "runs/straggler/network",
    "workers": "runs/straggler/workers",
    "servers": "runs/straggler/servers",
    "rounds": "runs/federated/rounds",
}


def main(folder: str) -> None:
    """Ends with an error if texts overlap."""
    wrong = []
    with Site() as site:
        site.train("async", "--mode async --passes 2 --evaluate-every 6000").wait()
        site.train("federated", FEDERATED).wait()
        site.train("straggler", STRAGGLER)
        until(lambda: site.api("straggler")["examples"] > 90_000, 120)
        page = site.browser()
        for name, file, height in [("run", "dashboard.png", 640), ("workers", "timeline.png", 820)]:
            page.set_viewport_size({"width": 1360, "height": height})
            page.goto(PAGES[name])
            page.screenshot(path=Path(folder, file))
        for name, path in PAGES.items():
            page.goto(path)
            for width in WIDTHS:
                page.set_viewport_size({"width": width, "height": 600})
                wrong += [f"{name} at {width}: {fault}" for fault in misplaced(page)]
                for scheme in "light", "dark":
                    page.emulate_media(color_scheme=scheme)
                    page.screenshot(path=Path(folder, f"{name}-{width}-{scheme}.png"), full_page=True)
    sys.exit("\n".join(wrong) or None)


if __name__ == "__main__":
    main(*sys.argv[1:])
