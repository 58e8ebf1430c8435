"""Builds the manual as a searchable site in target/site, and fails if a link is broken.

Install scripts/site-requirements.txt, and run `python scripts/build_site.py`.

The pages link to examples and source files by relative paths, which work in a clone. On the site, each
such file becomes a page under repository/. A release publishes the site together with the wheels, so the site
also shows the passages about the package index, which the pages hide in `<!-- site only` comments.
"""

import os
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
# mkdocs.yml names this directory.
SOURCES = ROOT / "target/site-sources"
# The path of a relative link or image, without its anchor.
LINK = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
SITE_ONLY = re.compile(r"^<!-- site only\n(.*?)^-->\n", re.MULTILINE | re.DOTALL)
# Source files would crowd the guides out of the search results.
NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"


def collect_sources() -> None:
    """Copies docs/, adds a page for each linked file outside it, and points the links at those pages."""
    shutil.rmtree(SOURCES, ignore_errors=True)
    shutil.copytree(DOCS, SOURCES)
    pending = sorted(DOCS.rglob("*.md"))
    seen = set(pending)

    def relink(source: Path, link: re.Match[str]) -> str:
        target = Path(os.path.normpath((source if source.is_dir() else source.parent) / link[0]))
        if (target / "README.md").is_file():
            target /= "README.md"
        if not target.exists():
            raise SystemExit(f"error: {source.relative_to(ROOT)} links to {link[0]}, which does not exist")
        if target not in seen and not target.is_relative_to(DOCS):
            seen.add(target)
            pending.append(target)
        return os.path.relpath(page_of(target), page_of(source).parent)

    while pending:
        source = pending.pop()
        text = markdown(source)
        if source.is_dir() or source.suffix == ".md":
            text = LINK.sub(partial(relink, source), text)
        page_of(source).parent.mkdir(parents=True, exist_ok=True)
        page_of(source).write_text(text, encoding="utf-8")


def page_of(source: Path) -> Path:
    """Returns the path that a file or directory of the repository has among the site's sources."""
    if source.is_relative_to(DOCS):
        return SOURCES / source.relative_to(DOCS)
    # The generator omits hidden directories.
    path = Path(SOURCES, "repository", *(part.lstrip(".") for part in source.relative_to(ROOT).parts))
    return path if path.suffix == ".md" else path.with_name(f"{path.name}.md")


def markdown(source: Path) -> str:
    """Returns the page for a Markdown file, for any other text file, or for a directory."""
    heading = f"{NOT_SEARCHED}# {source.relative_to(ROOT)}\n\n"
    if source.is_dir():
        names = sorted(file.name for file in source.iterdir() if file.is_file())
        return heading + "".join(f"- [{name}]({name})\n" for name in names)
    text = source.read_text(encoding="utf-8")
    if source.suffix == ".md":
        return SITE_ONLY.sub(r"\1", text)
    return f"{heading}~~~~{source.suffix.lstrip('.')}\n{text}~~~~\n"


if __name__ == "__main__":
    collect_sources()
    build = [sys.executable, "-m", "zensical", "build", "--clean", "--strict"]
    sys.exit(subprocess.call([*build, "--config-file", str(ROOT / "mkdocs.yml")]))
