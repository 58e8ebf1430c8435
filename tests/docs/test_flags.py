"""The manual uses only commands and flags that `--help` shows, so no hidden aliases."""

import re
import shlex
from itertools import takewhile

import manual
import pytest

PAGES = [page for page in manual.pages() if re.match(r"README|docs/|examples/", manual.name(page))]
FLAGS_OF_OTHER_TOOLS = {
    "--bind-to",
    "--features",
    "--git",
    "--gpu-bind",
    "--gpus-per-task",
    "--locked",
    "--path",
}


@pytest.fixture(scope="module")
def flags():
    """The visible flags of each command."""
    return {
        command: set(re.findall(r"^ {2,6}(?:-\w, )?(--[\w-]+)", text, re.MULTILINE))
        for program in manual.REFERENCE["PROGRAMS"]
        for command, text in manual.REFERENCE["help_texts"](program)
    }


def code_spans(page):
    return [span.content for span in manual.spans(page) if span.type == "code_inline"]


def commands(page):
    """Yields the words of each Windlass command on a page, up to the start of a script's command."""
    scripts = [block.content.replace("\\\n", " ") for block in manual.blocks(page) if block.info == "sh"]
    for line in "\n".join(scripts + code_spans(page)).splitlines():
        if found := re.search(r"(?<![\w/.%-])(?<!-m )(?<!-t )(?<!-p )windlass(-ps|-worker)? .*", line):
            words = shlex.split(found[0], comments=True)
            yield list(takewhile(lambda word: word not in ("--", "|", "&&"), words))


@pytest.mark.parametrize("page", PAGES, ids=manual.name)
def test_commands_use_visible_flags(page, flags):
    for words in commands(page):
        command = next(name for count in (3, 2, 1) if (name := " ".join(words[:count])) in flags)
        assert command != "windlass" or words[1].startswith("-"), f"unknown command: {shlex.join(words)}"
        used = {word.partition("=")[0] for word in words if word.startswith("--")}
        assert used <= flags[command], shlex.join(words)


@pytest.mark.parametrize("page", [page for page in PAGES if "examples" not in page.parts], ids=manual.name)
def test_flags_in_prose_are_visible(page, flags):
    spans = [span for span in code_spans(page) if span.startswith("--")]
    used = {flag for span in spans for flag in re.findall(r"--[\w-]+", span)}
    assert used <= set().union(FLAGS_OF_OTHER_TOOLS, *flags.values())
