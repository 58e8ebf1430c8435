"""CI selects the mutations of the files that have changed."""

import shutil
import subprocess
from pathlib import Path


def test_a_mutation_is_selected_if_it_or_one_of_its_files_has_changed(tmp_path):
    def run(command):
        return subprocess.check_output(command.split(), cwd=tmp_path, text=True).strip()

    shutil.copytree(Path(__file__).parents[2] / ".ci", tmp_path / ".ci")
    (tmp_path / "tests/mutations").mkdir(parents=True)
    for name, files in {"first": "a", "both": "ab", "third": "c"}.items():
        (tmp_path / f"tests/mutations/{name}.patch").write_text("".join(f"+++ b/{file}\n" for file in files))
        (tmp_path / files[-1]).touch()
    run("git init --quiet")
    run("git add .")
    before = run("git write-tree")

    assert run(f".ci/changed-mutations {before}") == ""
    (tmp_path / "b").write_text("changed")
    assert run(f".ci/changed-mutations {before}") == "both"
    (tmp_path / "tests/mutations/third.patch").write_text("Another rule.\n+++ b/c\n")
    assert run(f".ci/changed-mutations {before}") == "both,third"
