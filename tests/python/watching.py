"""Starts runs, their dashboard and a browser, for tests, pictures and measurements."""

import contextlib
import json
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from playwright.sync_api import Page, sync_playwright

TABS = ["", "/network", "/workers", "/servers", "/rounds"]
WIDTHS = [360, 900, 1600]

# Texts of a drawing that overlap or leave it, and whether the page is wider than its window.
_MISPLACED = """() => {
  const found = document.documentElement.scrollWidth > innerWidth ? ["the page is too wide"] : [];
  for (const svg of document.querySelectorAll("figure > svg")) {
    const frame = svg.getBoundingClientRect();
    const texts = [...svg.querySelectorAll("text")].map((t) => [t.textContent, t.getBoundingClientRect()]);
    for (const [i, [text, a]] of texts.entries()) {
      if (a.width && (a.left < frame.left - 1 || a.right > frame.right + 1)) found.push(`${text} is cut`);
      for (const [other, b] of texts.slice(0, i))
        if (a.left < b.right && b.left < a.right && a.top + 3 < b.bottom && b.top + 3 < a.bottom)
          found.push(`${text} overlaps ${other}`);
    }
  }
  return found;
}"""


def misplaced(page: Page) -> list[str]:
    """What is wrong with the layout of a page."""
    return page.evaluate(_MISPLACED)


def until(found: Callable[[], Any], seconds: float = 60) -> Any:
    """Waits until something is found, and returns it."""
    deadline = time.monotonic() + seconds
    while True:
        is_last = time.monotonic() > deadline
        if result := found():
            return result
        assert not is_last, f"nothing within {seconds} s"
        time.sleep(0.05)


def children(process: subprocess.Popen[str], word: str = "") -> list[int]:
    """The ids of the processes that this one has started with this word in their commands."""
    lists = Path(f"/proc/{process.pid}/task").glob("*/children")
    ids = [int(child) for file in lists for child in file.read_text().split()]
    return [child for child in ids if word in Path(f"/proc/{child}/cmdline").read_text()]


class Site(contextlib.ExitStack):
    """A folder of runs with its dashboard. All that was started in it ends with it."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.address = self.start("dashboard", "--listen", "localhost:0").stdout.readline().strip()

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Starts windlass."""
        process = subprocess.Popen(
            ["windlass", *arguments], cwd=self.folder, stdout=subprocess.PIPE, text=True
        )
        self.enter_context(process)
        self.callback(process.send_signal, signal.SIGTERM)
        return process

    def train(self, name: str, flags: str) -> subprocess.Popen[str]:
        """Starts a run, and waits until its directory is there."""
        process = self.start("train", "--quiet", "--run-dir", f"runs/{name}", *flags.split())
        until(lambda: (self.folder / "runs" / name / "plan.toml").exists() or process.poll() is not None)
        assert not process.poll(), flags
        return process

    def browser(self) -> Page:
        """A page in the chromium that is in PATH."""
        chromium = self.enter_context(sync_playwright()).chromium
        browser = chromium.launch(executable_path=shutil.which("chromium"))
        self.callback(browser.close)
        return browser.new_page(base_url=self.address, viewport={"width": 1300, "height": 1000})

    def get(self, path: str, **headers: str) -> bytes:
        """What the dashboard answers."""
        with urllib.request.urlopen(
            urllib.request.Request(self.address + path, headers=headers), timeout=30
        ) as answer:
            return answer.read()

    def api(self, name: str) -> Any:
        """What the API says of a run."""
        return json.loads(self.get(f"api/v1/runs/{urllib.parse.quote(name, safe='')}"))
