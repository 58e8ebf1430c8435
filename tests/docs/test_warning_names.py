"""Each warning has a name that the manual explains."""

import ast
import re

from manual import ROOT, files, name

WARNING_CALLS = "warn", "report_changed_resume", "Difference"


def python_names():
    for file in (ROOT / "python/windlass").rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            is_warning = isinstance(node, ast.Call) and getattr(node.func, "id", "") in WARNING_CALLS
            if is_warning and isinstance(node.args[0], ast.Constant):
                yield node.args[0].value


def rust_names():
    for file in files():
        if file.suffix == ".rs" and not name(file).startswith("tests/"):
            yield from re.findall(r'\[([a-z]+(?:-[a-z]+)+)\](?:"|\\n)', file.read_text())


def test_the_manual_lists_each_name_once():
    listed = re.findall(r"^\| `(.*?)` \|", (ROOT / "docs/reference/warnings.md").read_text(), re.MULTILINE)
    assert sorted(listed) == sorted({*python_names(), *rust_names()})
