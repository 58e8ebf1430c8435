"""Hatch hooks that add the extension module, the programs and their license notices to the wheel.

By default the build hook runs `cargo build`. Environment variables change what is built:

- `WINDLASS_BUILD_GLIBC=2.28` links against that glibc version with cargo-zigbuild (see scripts/wheel.sh).
- `WINDLASS_BUILD_PREBUILT=DIRECTORY` packages the files in that directory and compiles nothing.
- `WINDLASS_BUILD_MANUAL=URL` makes the package's page link to the manual at that address.
"""

import json
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

PROGRAMS = ("windlass", "windlass-ps", "windlass-worker")
PACKAGES = ("windlass", "windlass-python")
FEATURES = "--features=windlass/object-store,windlass/parquet"
MODULE = "lib_windlass.dylib" if sys.platform == "darwin" else "lib_windlass.so"
# Rust's default for Apple silicon. It applies unless MACOSX_DEPLOYMENT_TARGET is set.
MACOS_VERSION = "11.0"
NOTICE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
NOTICES_INTRODUCTION = """\
The programs and the extension module of Windlass contain code from the crates below, and from the Rust
standard library (MIT OR Apache-2.0, copyright The Rust Project Contributors).
"""


class ManualLinkHook(MetadataHookInterface):
    """Links to the manual, whose address depends on the repository that publishes it."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Sets the project's URLs."""
        manual = os.environ.get("WINDLASS_BUILD_MANUAL")
        metadata["urls"] = {"Documentation": manual} if manual else {}


class RustBuildHook(BuildHookInterface[Any]):
    """Builds the Rust artifacts before Hatch assembles the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Adds the extension module and the programs to the wheel, and sets its tag."""
        if sys.platform not in ("linux", "darwin"):
            raise SystemExit(f"error: Windlass does not support {sys.platform}\nhint: use Linux, or WSL 2")
        prebuilt, glibc = os.environ.get("WINDLASS_BUILD_PREBUILT"), os.environ.get("WINDLASS_BUILD_GLIBC")
        if prebuilt and glibc:
            raise SystemExit(
                "error: WINDLASS_BUILD_GLIBC cannot apply to prebuilt files\n"
                "hint: unset it or WINDLASS_BUILD_PREBUILT"
            )
        directory = Path(prebuilt).resolve() if prebuilt else cargo_build(self.root, glibc)
        if missing := [name for name in (MODULE, *PROGRAMS) if not (directory / name).is_file()]:
            raise SystemExit(
                f"error: {directory} does not contain {', '.join(missing)}\n"
                "hint: run `cargo build --release -p windlass -p windlass-python`"
            )

        build_data["pure_python"] = False
        # The module uses the stable ABI, so one wheel serves Python 3.11 and later.
        build_data["tag"] = f"cp311-abi3-{platform_tag()}"
        build_data["shared_scripts"] = {str(directory / program): program for program in PROGRAMS}
        # Python expects the suffix .so on macOS too.
        module = "windlass/_windlass.abi3.so"
        if version == "editable":
            # An editable install imports the source tree. Unlink first: a process may have the file mapped.
            copy = Path(self.root, "python", module)
            copy.unlink(missing_ok=True)
            shutil.copy(directory / MODULE, copy)
        else:
            build_data["force_include"][str(directory / MODULE)] = module
            # The file must outlive this call, and is deleted with the hook.
            self.scratch = tempfile.TemporaryDirectory()
            notices = Path(self.scratch.name, "THIRD-PARTY-NOTICES.txt")
            notices.write_text(license_notices(linked_crates(self.root)), encoding="utf-8")
            build_data["extra_metadata"][str(notices)] = notices.name


def cargo(root: str, *arguments: str) -> bytes:
    """Runs a command of cargo for the wheel's features, and returns its output."""
    if shutil.which("cargo") is None:
        raise SystemExit(
            "error: building Windlass from source requires Rust\nhint: install it from https://rustup.rs"
        )
    command = ["cargo", *arguments, "--locked", FEATURES]
    environment = {"MACOSX_DEPLOYMENT_TARGET": MACOS_VERSION} if sys.platform == "darwin" else {}
    done = subprocess.run(command, cwd=root, env=environment | dict(os.environ), stdout=subprocess.PIPE)
    if done.returncode:
        raise SystemExit(f"error: `{' '.join(command)}` exited with code {done.returncode}")
    return done.stdout


def cargo_build(root: str, glibc: str | None) -> Path:
    """Builds the module and the programs, and returns the directory that contains them."""
    build = ["zigbuild", f"--target={platform.machine()}-unknown-linux-gnu.{glibc}"] if glibc else ["build"]
    packages = [f"--package={name}" for name in PACKAGES]
    # The profile keeps symbols for profilers. Changing it for all packages would rebuild them.
    strip = [f"--config=profile.release.package.{name}.strip=true" for name in PACKAGES]
    output = cargo(root, *build, "--release", *packages, *strip, "--message-format=json-render-diagnostics")
    # Cargo reports where it wrote each program, which depends on the user's target directory and triple.
    messages = (json.loads(line) for line in output.splitlines() if line.startswith(b"{"))
    return next(Path(message["executable"]).parent for message in messages if message.get("executable"))


def linked_crates(root: str) -> list[dict[str, Any]]:
    """Returns cargo's metadata for each third-party crate that the module or the programs depend on."""
    metadata = json.loads(cargo(root, "metadata", "--format-version=1", "--filter-platform=host-tuple"))
    dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    pending = [crate["id"] for crate in metadata["packages"] if crate["name"] in PACKAGES]
    linked = set(pending)
    while pending:
        for dependency in dependencies[pending.pop()]:
            # The other kinds are for tests and build scripts.
            is_normal = any(use["kind"] is None for use in dependency["dep_kinds"])
            if is_normal and dependency["pkg"] not in linked:
                linked.add(dependency["pkg"])
                pending.append(dependency["pkg"])
    return [crate for crate in metadata["packages"] if crate["id"] in linked and crate["source"]]


def license_notices(crates: list[dict[str, Any]]) -> str:
    """Lists the crates, and each distinct license or notice in their sources and bundled C libraries."""
    lines: list[str] = [NOTICES_INTRODUCTION]
    files_by_text: dict[str, list[str]] = {}
    for crate in crates:
        name = f"{crate['name']} {crate['version']}"
        origin = [crate["license"], crate["repository"], *crate["authors"]]
        lines.append(f"{name}: {', '.join(filter(None, origin))}")
        directory = Path(crate["manifest_path"]).parent
        for file in sorted(directory.rglob("*")):
            if NOTICE_FILE.match(file.name) and file.suffix != ".rs" and file.is_file():
                text = file.read_text(encoding="utf-8", errors="replace").strip()
                files_by_text.setdefault(text, []).append(f"{name}: {file.relative_to(directory)}")
    for text, files in files_by_text.items():
        lines += ["", "=" * 80, *files, "", text]
    return "\n".join(lines) + "\n"


def platform_tag() -> str:
    """Returns the wheel's platform tag. On Linux, only auditwheel may upgrade it to manylinux."""
    if sys.platform != "darwin":
        return sysconfig.get_platform().replace("-", "_").replace(".", "_")
    # sysconfig describes the interpreter, which is often universal2, but cargo builds for one architecture.
    major, minor, *_ = [*os.environ.get("MACOSX_DEPLOYMENT_TARGET", MACOS_VERSION).split("."), "0"]
    # From macOS 11 on, pip accepts only tags whose minor version is 0.
    return f"macosx_{major}_{minor if int(major) < 11 else 0}_{platform.machine()}"
