"""Finds and parses the repository's documentation."""

import runpy
import subprocess
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).resolve().parents[2]
# The functions of the script that generates the reference pages.
REFERENCE = runpy.run_path(str(ROOT / "scripts/reference.py"))


def files() -> list[Path]:
    """Returns the repository's files, except for the frozen copies of released versions."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", ":!tests/released/*/*"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    return sorted(ROOT / name for name in names if (ROOT / name).is_file())


def pages() -> list[Path]:
    """Returns the Markdown files."""
    return [file for file in files() if file.suffix == ".md"]


def name(file: Path) -> str:
    """Returns a file's path relative to the repository."""
    return str(file.relative_to(ROOT))


def blocks(page: Path) -> list[Token]:
    """Returns a page's block-level tokens, such as headings and code blocks."""
    return MarkdownIt().enable("table").parse(page.read_text())


def spans(page: Path) -> list[Token]:
    """Returns a page's inline tokens, such as links and code spans."""
    return [span for block in blocks(page) for span in block.children or []]
