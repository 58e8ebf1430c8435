"""Every Python name that the manual mentions exists."""

import re

import manual
import pytest

# These are the names of files, tensors and metadata.
NOT_PYTHON = {"windlass.description", "windlass.json", "windlass.state"}


def exists(name):
    """Parses the package instead of importing it, so that no framework has to be installed."""
    if name in (*manual.REFERENCE["MODULES"], "windlass.flower"):
        return True
    module, _, attribute = name.rpartition(".")
    try:
        return bool(manual.REFERENCE["definition"](module, attribute))
    except (LookupError, FileNotFoundError):
        return False


@pytest.mark.parametrize("page", manual.pages(), ids=manual.name)
def test_python_names_exist(page):
    names = set(re.findall(r"(?<![\w./-])windlass(?:\.[A-Za-z_]\w*)+", page.read_text())) - NOT_PYTHON
    assert [name for name in names if not exists(name)] == []


@pytest.mark.parametrize("name", ["windlass.worker_info", "windlass.torch.seed", "windlass.mxnet.join"])
def test_a_name_that_is_not_exported_is_noticed(name):
    assert not exists(name)
