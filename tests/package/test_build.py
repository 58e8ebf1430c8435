"""The build hook and the source distribution, tested without compiling Rust."""

import json
import os
import platform
import runpy
import shlex
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ARTIFACTS = ("windlass", "windlass-ps", "windlass-worker", "lib_windlass.so", "lib_windlass.dylib")


def build(source, target, out, **variables):
    environment = {name: value for name, value in os.environ.items() if "WINDLASS_BUILD" not in name}
    command = [sys.executable, "-m", "hatchling", "build", "--target", target, "--directory", out]
    return subprocess.run(command, cwd=source, env=environment | variables, capture_output=True, text=True)


@pytest.fixture
def artifacts(tmp_path):
    """A directory of placeholders for what cargo builds. Each contains its own name."""
    directory = tmp_path / "elsewhere/release"
    directory.mkdir(parents=True)
    for name in ARTIFACTS:
        (directory / name).write_text(name)
    return directory


@pytest.fixture
def cargo(tmp_path, artifacts):
    """A stand-in for cargo's build, which records its arguments and reports the placeholders as built."""
    path = tmp_path / "bin/cargo"
    path.parent.mkdir()
    message = json.dumps({"reason": "compiler-artifact", "executable": str(artifacts / "windlass")})
    real = f'[ "$1" != metadata ] || PATH={shlex.quote(os.environ["PATH"])} exec cargo "$@"'
    path.write_text(f'#!/bin/sh\n{real}\necho "$@" >"$0.arguments"\necho \'{message}\'\n')
    path.chmod(0o755)
    return path


def test_the_sdist_has_all_that_the_wheel_needs(tmp_path, artifacts):
    result = build(ROOT, "sdist", tmp_path)
    assert result.returncode == 0, result.stderr
    (sdist,) = tmp_path.glob("windlass_ps-*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extractall(tmp_path, filter="data")
    source = tmp_path / sdist.name.removesuffix(".tar.gz")

    metadata = ["cargo", "metadata", "--format-version=1", "--no-deps", "--offline"]
    packages = json.loads(subprocess.check_output(metadata, cwd=source))["packages"]
    needed = ["Cargo.lock", ".cargo/config.toml"]
    needed += [path.relative_to(ROOT) for path in ROOT.glob("data/mnist/*")]
    for package in packages:
        directory = ROOT / Path(package["manifest_path"]).parent.relative_to(source)
        needed += [path.relative_to(ROOT) for path in directory.glob("src/**/*.*")]
    assert [path for path in needed if not (source / path).exists()] == []

    result = build(source, "wheel", tmp_path, WINDLASS_BUILD_PREBUILT=str(artifacts))
    assert result.returncode == 0, result.stderr


def test_a_source_install_includes_object_stores_and_packages_what_cargo_built(tmp_path, cargo):
    result = build(ROOT, "wheel", tmp_path, PATH=str(cargo.parent))
    assert result.returncode == 0, result.stderr
    arguments = cargo.with_suffix(".arguments").read_text().split()
    features = "--features=windlass/object-store,windlass/parquet"
    strip = {
        f"--config=profile.release.package.{name}.strip=true" for name in ("windlass", "windlass-python")
    }
    assert {"build", "--release", "--locked", features, *strip} <= set(arguments)
    (wheel,) = tmp_path.glob("*.whl")
    assert zipfile.Path(wheel, "windlass/_windlass.abi3.so").read_text().startswith("lib_windlass.")
    assert "manylinux" not in wheel.name, "only auditwheel may grant that tag"


@pytest.mark.parametrize("manual", ["", "https://example.org/windlass/"])
def test_the_package_links_to_the_manual_if_it_has_an_address(tmp_path, artifacts, manual):
    result = build(
        ROOT, "wheel", tmp_path, WINDLASS_BUILD_PREBUILT=str(artifacts), WINDLASS_BUILD_MANUAL=manual
    )
    assert result.returncode == 0, result.stderr
    (wheel,) = tmp_path.glob("*.whl")
    (metadata,) = zipfile.Path(wheel).glob("*.dist-info/METADATA")
    links = [line for line in metadata.read_text().splitlines() if line.startswith("Project-URL")]
    assert links == ([f"Project-URL: Documentation, {manual}"] if manual else [])


def test_a_missing_rust_toolchain_is_reported(tmp_path):
    result = build(ROOT, "wheel", tmp_path, PATH=str(tmp_path))
    assert result.returncode != 0 and "requires Rust" in result.stderr


def test_a_missing_prebuilt_program_is_named(tmp_path, artifacts):
    (artifacts / "windlass-worker").unlink()
    result = build(ROOT, "wheel", tmp_path, WINDLASS_BUILD_PREBUILT=str(artifacts))
    assert result.returncode != 0 and "does not contain windlass-worker" in result.stderr
    assert not list(tmp_path.glob("*.whl"))


@pytest.mark.parametrize(
    ("machine", "deployment_target", "tag"),
    [
        ("arm64", None, "macosx_11_0_arm64"),
        ("arm64", "14.2", "macosx_14_0_arm64"),
        ("arm64", "15", "macosx_15_0_arm64"),
        ("x86_64", "10.15", "macosx_10_15_x86_64"),
    ],
)
def test_the_macos_tag_names_one_architecture(monkeypatch, machine, deployment_target, tag):
    pytest.importorskip("hatchling.builders.hooks.plugin.interface")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(platform, "machine", lambda: machine)
        patch.delenv("MACOSX_DEPLOYMENT_TARGET", raising=False)
        if deployment_target:
            patch.setenv("MACOSX_DEPLOYMENT_TARGET", deployment_target)
        hook = runpy.run_path(str(ROOT / "python/build.py"))
        assert (hook["MODULE"], hook["platform_tag"]()) == ("lib_windlass.dylib", tag)
