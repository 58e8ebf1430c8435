"""Every Python name that the manual mentions exists."""

import re

import manual
import pytest

MODULES = {*manual.REFERENCE["MODULES"], "windlass.flower"}
# These are the names of files, tensors and metadata.
NOT_PYTHON = {"windlass.description", "windlass.json", "windlass.state"}


def exists(name):
    """Parses the package instead of importing it, so that no framework has to be installed."""
    if name in MODULES:
        return True
    owner, _, attribute = name.rpartition(".")
    definition = manual.REFERENCE["definition"]
    try:
        members = (
            [definition(owner, attribute)] if owner in MODULES else definition(*owner.rsplit(".", 1)).body
        )
    except (LookupError, FileNotFoundError):
        return False
    return any(getattr(member, "name", None) == attribute for member in members)


@pytest.mark.parametrize("page", manual.pages(), ids=manual.name)
def test_python_names_exist(page):
    names = set(re.findall(r"(?<![\w./-])windlass(?:\.[A-Za-z_]\w*)+", page.read_text())) - NOT_PYTHON
    assert [name for name in names if not exists(name)] == []


@pytest.mark.parametrize("name", ["windlass.worker_info", "windlass.Run.seed", "windlass.mxnet.join"])
def test_a_name_that_is_not_exported_is_noticed(name):
    assert not exists(name)
