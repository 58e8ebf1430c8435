"""Options and fixtures shared by the tests, which run against the installed package and `windlass` on PATH.

pytest tests/python          # the default suite
pytest tests/python --all    # also the tests marked `slow`
"""

import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.register_assert_rewrite("studies", "workspace")

from studies import Study  # noqa: E402
from workspace import Workspace  # noqa: E402, because assertions are rewritten on import

os.environ.setdefault("KERAS_BACKEND", "torch")
os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
# Tests run in parallel and their models are tiny, so more threads would only compete for cores.
os.environ["OMP_NUM_THREADS"] = "1"

# Under nohup or in a background shell these signals are ignored, and child processes would inherit that.
# A handler, unlike SIG_IGN, is reset to the default in a child.
for number in (signal.SIGINT, signal.SIGHUP):
    if signal.getsignal(number) == signal.SIG_IGN:
        signal.signal(number, lambda *_: None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also run the tests marked `slow`")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "slow: a wide sweep or an expensive corner case, which runs only with --all"
    )
    if shutil.which("windlass") is None:
        raise pytest.UsageError("`windlass` is not on PATH\nhint: install the package with `pip install .`")
    if not config.getoption("--all"):
        paths = [str(Path(__file__).parent / "fast_startup"), os.environ.get("PYTHONPATH")]
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--all"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("slow")])
        items[:] = [item for item in items if not item.get_closest_marker("slow")]


@pytest.fixture
def workspace(tmp_path: Path) -> Iterator[Workspace]:
    """An empty directory to run commands in. Processes started there end with the test."""
    with Workspace(tmp_path) as workspace:
        yield workspace


@pytest.fixture
def study(workspace: Workspace) -> Study:
    """A study on the loopback interface, which has not been served yet."""
    return Study(workspace)
