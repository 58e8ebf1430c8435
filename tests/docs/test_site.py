"""The manual builds as a searchable site, which includes the files that it links to."""

import json
import shutil
import subprocess
import sys

import manual
import pytest

pytestmark = pytest.mark.ci


def build(root):
    return subprocess.run([sys.executable, root / "scripts/build_site.py"], capture_output=True, text=True)


def test_the_site_has_every_page_and_the_files_that_they_link_to():
    result = build(manual.ROOT)
    assert result.returncode == 0, result.stdout + result.stderr
    site, docs = manual.ROOT / "target/site", manual.ROOT / "docs"
    assert "DataLoader" in (site / "repository/examples/pytorch/train.py.html").read_text()
    assert 'id="from-pypi"' in (site / "guides/installation.html").read_text()

    items = json.loads((site / "search.json").read_text())["items"]
    searched = {item["location"].partition("#")[0] for item in items}
    assert not [page for page in searched if page.endswith(".py.html")]
    navigation = (manual.ROOT / "mkdocs.yml").read_text()
    for page in (page.relative_to(docs) for page in docs.rglob("*.md")):
        assert f" {page}\n" in navigation
        assert str(page.with_suffix(".html")).replace("README", "index") in searched


@pytest.mark.parametrize("target", ["../missing.py", "README.md#missing"])
def test_a_broken_link_fails_the_build(tmp_path, target):
    for directory in "scripts", "docs":
        (tmp_path / directory).mkdir()
    shutil.copy(manual.ROOT / "scripts/build_site.py", tmp_path / "scripts")
    without_navigation = (manual.ROOT / "mkdocs.yml").read_text().partition("\nnav:")[0]
    (tmp_path / "mkdocs.yml").write_text(without_navigation)
    (tmp_path / "docs/README.md").write_text(f"# Title\n\nA [link]({target}).\n")
    result = build(tmp_path)
    assert result.returncode != 0 and "does not exist" in result.stdout + result.stderr
