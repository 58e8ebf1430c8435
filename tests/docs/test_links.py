"""Links in Markdown files, and documentation paths in source files, lead somewhere."""

import re
from itertools import pairwise
from urllib.parse import unquote, urlsplit

import manual
import pytest


def anchors(page):
    """Returns the anchors that GitHub gives to a page's headings."""
    titles = [text.content for start, text in pairwise(manual.blocks(page)) if start.type == "heading_open"]
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def resolves(target, anchor):
    return target.exists() and (not anchor or target.suffix == ".md" and anchor in anchors(target))


@pytest.mark.parametrize("page", manual.pages(), ids=manual.name)
def test_relative_links_resolve(page):
    links = [span.attrs.get("href") or span.attrs.get("src") for span in manual.spans(page)]
    broken = [
        url.geturl()
        for url in map(urlsplit, filter(None, links))
        if not url.scheme and not resolves(page.parent / unquote(url.path or page.name), url.fragment)
    ]
    assert not broken


def test_documentation_paths_in_source_exist():
    pattern = re.compile(r"(?<![\w/.])(docs/[\w/-]+\.(?:md|png))(?:#([\w-]+))?")
    mentions = [
        (manual.name(file), path, anchor)
        for file in manual.files()
        if file.suffix not in (".gz", ".png", ".safetensors")
        for path, anchor in pattern.findall(file.read_text(errors="replace"))
    ]
    assert mentions
    assert not [(file, path) for file, path, anchor in mentions if not resolves(manual.ROOT / path, anchor)]
