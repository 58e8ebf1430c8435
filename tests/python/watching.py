"""Starts runs, a dashboard and a browser for tests, screenshots and benchmarks."""

import contextlib
import http.client
import http.server
import json
import shutil
import subprocess
import threading
import urllib.parse
import urllib.request
from pathlib import Path
from typing import TYPE_CHECKING, Any

from workspace import Process, Workspace

if TYPE_CHECKING:
    from playwright.sync_api import Page

TABS = ["", "/network", "/workers", "/servers", "/rounds"]
WIDTHS = [360, 900, 1600]

# Finds chart labels that overlap or are clipped, and a page that is wider than its window.
_FIND_LAYOUT_PROBLEMS = """() => {
  const found = document.documentElement.scrollWidth > innerWidth ? ["the page is too wide"] : [];
  for (const svg of document.querySelectorAll("figure > svg")) {
    const frame = svg.getBoundingClientRect();
    const texts = [...svg.querySelectorAll("text")].map((t) => [t.textContent, t.getBoundingClientRect()]);
    for (const [i, [text, a]] of texts.entries()) {
      if (a.width && (a.left < frame.left - 1 || a.right > frame.right + 1)) found.push(`${text} is clipped`);
      for (const [other, b] of texts.slice(0, i))
        if (a.left < b.right && b.left < a.right && a.top + 3 < b.bottom && b.top + 3 < a.bottom)
          found.push(`${text} overlaps ${other}`);
    }
  }
  return found;
}"""


def layout_problems(page: "Page") -> list[str]:
    """Describes each layout problem of the current page."""
    return page.evaluate(_FIND_LAYOUT_PROBLEMS)


def children(process: subprocess.Popen[bytes], argument: str = "") -> list[int]:
    """The IDs of the child processes whose command line contains `argument`. Requires Linux."""
    lists = Path(f"/proc/{process.pid}/task").glob("*/children")
    ids = [int(child) for file in lists for child in file.read_text().split()]
    return [child for child in ids if argument in Path(f"/proc/{child}/cmdline").read_text()]


def is_running(pid: int) -> bool:
    """Whether a process exists and has not exited. Requires Linux."""
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    except (FileNotFoundError, ProcessLookupError):
        return False


def open_browser(workspace: Workspace, base_url: str | None = None) -> "Page":
    """Opens a page in the `chromium` on PATH, until the workspace is closed."""
    # Imported here, so that tests without a browser do not need Playwright.
    from playwright.sync_api import sync_playwright

    chromium = workspace.enter_context(sync_playwright()).chromium
    browser = chromium.launch(executable_path=shutil.which("chromium"))
    workspace.callback(browser.close)
    return browser.new_page(base_url=base_url, viewport={"width": 1300, "height": 1000})


class Dashboard(Workspace):
    """A workspace with a dashboard that serves its `runs` directory."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.runs = path / "runs"
        self.url = self.serve()

    def serve(self, *flags: str) -> str:
        """Starts a dashboard on a free port and returns its URL."""
        process = self.start("windlass", "dashboard", "--listen", "localhost:0", *flags)
        process.until(lambda: process.output.endswith("\n"))
        assert process.output.startswith("http://"), process.output
        return process.output.strip()

    def serve_behind_proxy(self, prefix: str) -> str:
        """Starts a reverse proxy that serves the dashboard only below `prefix`, and returns that URL."""
        upstream = urllib.parse.urlsplit(self.url).netloc

        class Proxy(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if not self.path.startswith(f"{prefix}/"):
                    return self.send_error(404)
                with contextlib.closing(http.client.HTTPConnection(upstream)) as connection:
                    connection.request("GET", self.path.removeprefix(prefix), headers=dict(self.headers))
                    response = connection.getresponse()
                    self.send_response_only(response.status)
                    self.send_header("Content-Type", response.headers["Content-Type"])
                    self.end_headers()
                    with contextlib.suppress(OSError, http.client.IncompleteRead):
                        while chunk := response.read1():
                            self.wfile.write(chunk)

        server = self.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}{prefix}/"

    def start_run(self, name: str, flags: str, *script: str) -> Process:
        """Starts `windlass train` and waits until the dashboard can find the run."""
        command = ["windlass", "train", "--quiet", "--run-dir", f"runs/{name}", *flags.split()]
        process = self.start(*command, *(["--", *script] if script else []))
        process.until((self.runs / name / "plan.toml").exists)
        return process

    def open_browser(self) -> "Page":
        """Opens a page whose relative URLs are those of the dashboard."""
        return open_browser(self, self.url)

    def get(self, path: str, **headers: str) -> bytes:
        """The body of the dashboard's response to a GET request."""
        request = urllib.request.Request(self.url + path, headers=headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            request, timeout=60
        ) as response:
            return response.read()

    def api(self, name: str) -> Any:
        """The state of a run, from the JSON API."""
        return json.loads(self.get(f"api/v1/runs/{urllib.parse.quote(name, safe='')}"))
