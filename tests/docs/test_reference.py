"""The generated reference pages match the programs and the docstrings."""

import manual
import pytest


@pytest.mark.parametrize("page", ["cli", "python"])
def test_generated_page_is_current(page):
    committed = (manual.ROOT / f"docs/reference/{page}.md").read_text()
    assert committed == manual.REFERENCE[f"{page}_page"](), "run `python scripts/reference.py`"
