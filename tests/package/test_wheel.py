"""The wheel has the right contents and metadata, and trains outside the clone."""

import email
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.tags import sys_tags
from packaging.utils import parse_wheel_filename

ROOT = Path(__file__).parents[2]
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
PROGRAMS = ("windlass", "windlass-ps", "windlass-worker")


def test_the_wheel_contains_the_package_the_programs_and_nothing_else(wheel):
    package = ROOT / "python/windlass"
    sources = [path for path in package.rglob("*") if path.suffix in (".py", ".pyi", ".typed")]
    expected = {path.relative_to(package.parent).as_posix() for path in sources}
    expected.add("windlass/_windlass.abi3.so")
    scripts = {f"windlass_ps-{VERSION}.data/scripts/{program}" for program in PROGRAMS}
    with zipfile.ZipFile(wheel) as archive:
        files = [entry for entry in archive.infolist() if not entry.is_dir()]
    names = [entry.filename for entry in files if ".dist-info/" not in entry.filename]
    assert sorted(names) == sorted(expected | scripts)
    assert all(entry.external_attr >> 16 & 0o111 for entry in files if entry.filename in scripts)


def test_the_metadata_is_complete(wheel):
    directory = zipfile.Path(wheel, f"windlass_ps-{VERSION}.dist-info/")
    metadata = email.message_from_string((directory / "METADATA").read_text(encoding="utf-8"))
    assert (metadata["Name"], metadata["Version"]) == ("windlass-ps", VERSION)
    assert metadata["Requires-Python"] == ">=3.11"
    assert metadata["Summary"] and metadata.get_payload().startswith("# Windlass")
    assert [item for item in metadata.get_all("Requires-Dist") if "extra" not in item] == ["numpy>=2"]
    assert set(metadata.get_all("Provides-Extra")) >= {"torch", "keras", "jax", "flower", "ray"}
    assert "MIT OR Apache-2.0" in metadata["License-Expression"]
    for name in "LICENSE-MIT", "LICENSE-APACHE", "data/mnist/README.md":
        assert (directory / "licenses" / name).is_file()


def test_the_description_has_no_relative_links(wheel):
    metadata = zipfile.Path(wheel, f"windlass_ps-{VERSION}.dist-info/METADATA").read_text(encoding="utf-8")
    assert not re.findall(r'(?:\]\(|src=")(?!https://)', metadata)


def test_every_linked_crate_has_a_license_notice(wheel):
    name = f"windlass_ps-{VERSION}.dist-info/extra_metadata/THIRD-PARTY-NOTICES.txt"
    notices = zipfile.Path(wheel, name).read_text(encoding="utf-8")
    features = "windlass/object-store,windlass/parquet"
    tree = f"cargo tree --locked -p windlass -p windlass-python --features {features} --edges normal"
    linked = re.findall(r"([\w-]+) v(\S+)", subprocess.check_output(tree.split(), cwd=ROOT, text=True))
    crates = {f"{name} {version}" for name, version in linked if not name.startswith("windlass")}
    assert len(crates) > 100
    assert [crate for crate in crates if f"\n{crate}: " not in notices] == []
    # These are the notices of a crate, and of the C library that another one bundles.
    assert "Copyright (c) 2018 The quinn Developers" in notices and "zstd/LICENSE" in notices


def test_one_wheel_serves_every_supported_python(wheel):
    tags = parse_wheel_filename(wheel.name)[3]
    assert {(tag.interpreter, tag.abi) for tag in tags} == {("cp311", "abi3")}
    assert not tags.isdisjoint(sys_tags())


@pytest.mark.slow
def test_the_pytorch_example_trains_from_the_wheel_outside_the_clone(wheel, tmp_path):
    torch = pytest.importorskip("torch")
    venv = tmp_path / "venv"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    pip = [sys.executable, "-m", "pip", "--python", venv / "bin/python", "install", "--quiet"]
    subprocess.run([*pip, "--no-index", "--no-deps", wheel], check=True)
    # Borrow PyTorch and NumPy instead of downloading them. The new environment's own packages come first.
    (site_packages,) = venv.glob("lib/python*/site-packages")
    (site_packages / "borrowed.pth").write_text(f"{Path(torch.__file__).parents[1]}\n")
    shutil.copy(ROOT / "examples/pytorch/train.py", tmp_path)

    def run(*command):
        environment = {"PATH": f"{venv}/bin:{os.defpath}", "HOME": str(tmp_path), "OMP_NUM_THREADS": "1"}
        result = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    report = "import windlass; print(windlass.__version__); print(windlass.__file__)"
    version, location = run("python", "-c", report).splitlines()
    assert version == VERSION and Path(location).is_relative_to(venv)
    for program in PROGRAMS:
        assert run(program, "--version").split()[1:3] == [VERSION, "(build"]

    run("windlass", "train", "--workers", "2", "--run-dir", "run", "--", "python", "train.py")
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["completed"] and summary["workers"] == 2
    # Guessing among the three classes would reach one third.
    assert summary["test_accuracy"] > 0.9
