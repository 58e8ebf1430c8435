"""Selects the tier of the tests, which run against the installed package and `windlass` on PATH.

pytest          # the quick tier
pytest --ci     # also the tests marked `ci`
pytest --all    # also the tests marked `slow`, and every script in a fresh interpreter
"""

import collections
import shutil

import pytest

# A test that `requires` any other library belongs to the tier `ci`, because the quick tier would skip it.
QUICK_LIBRARIES = {"pandas", "safetensors", "torch"}


def pytest_addoption(parser):
    parser.addoption("--ci", action="store_true", help="also run the tests marked `ci`")
    parser.addoption("--all", action="store_true", help="run all tests, without the fork server")


def pytest_configure(config):
    config.addinivalue_line("markers", "gpu: runs on real GPUs if there are any, otherwise on emulated ones")
    if shutil.which("windlass") is None:
        raise pytest.UsageError("`windlass` is not on PATH\nhint: install the package with `pip install .`")


def mark_later_cases(items):
    """Makes the cases of a test slow that follow as many as its marker `first` allows."""
    counts = collections.Counter()
    for item in items:
        if (first := item.get_closest_marker("first")) and not item.get_closest_marker("slow"):
            counts[item.function] += 1
            if counts[item.function] > first.args[0]:
                item.add_marker(pytest.mark.slow)


# The markers must be complete before pytest applies `-m`.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    for item in items:
        required = {name for mark in item.iter_markers("skipif") for name in mark.kwargs.get("modules", ())}
        if required - QUICK_LIBRARIES:
            item.add_marker(pytest.mark.ci)
    mark_later_cases(items)
    omitted = [] if config.getoption("--all") else ["slow"] if config.getoption("--ci") else ["ci", "slow"]

    def is_omitted(item):
        return any(item.get_closest_marker(tier) for tier in omitted)

    config.hook.pytest_deselected(items=[item for item in items if is_omitted(item)])
    items[:] = [item for item in items if not is_omitted(item)]
