"""Fixtures for the tests of the wheel, which `scripts/test.sh python` builds."""

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def wheel() -> Path:
    """The wheel under test."""
    if "WINDLASS_TEST_WHEEL" not in os.environ:
        pytest.skip("set WINDLASS_TEST_WHEEL to the path of a wheel")
    return Path(os.environ["WINDLASS_TEST_WHEEL"]).resolve()
