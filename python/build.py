"""Hatch build hook that adds the Rust extension module and the three programs to the wheel.

By default the hook runs `cargo build`. Two environment variables change that:

- `WINDLASS_BUILD_GLIBC=2.28` links against that glibc version with cargo-zigbuild (see scripts/wheel.sh).
- `WINDLASS_BUILD_PREBUILT=DIRECTORY` packages the files in that directory and does not run cargo.
"""

import json
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PROGRAMS = ("windlass", "windlass-ps", "windlass-worker")
MODULE = "lib_windlass.dylib" if sys.platform == "darwin" else "lib_windlass.so"
# Rust's default for Apple silicon. It applies unless MACOSX_DEPLOYMENT_TARGET is set.
MACOS_VERSION = "11.0"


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


def cargo_build(root: str, glibc: str | None) -> Path:
    """Builds the module and the programs, and returns the directory that contains them."""
    if shutil.which("cargo") is None:
        raise SystemExit(
            "error: building Windlass from source requires Rust\nhint: install it from https://rustup.rs"
        )
    command = ["cargo", "build"]
    if glibc:
        command = ["cargo", "zigbuild", f"--target={platform.machine()}-unknown-linux-gnu.{glibc}"]
    command += ["--release", "--locked", "--package=windlass", "--package=windlass-python"]
    command += [
        "--features=windlass/object-store,windlass/parquet",
        "--message-format=json-render-diagnostics",
    ]
    environment = {"MACOSX_DEPLOYMENT_TARGET": MACOS_VERSION} if sys.platform == "darwin" else {}
    built = subprocess.run(command, cwd=root, env=environment | dict(os.environ), stdout=subprocess.PIPE)
    if built.returncode:
        raise SystemExit(f"error: `{' '.join(command)}` exited with code {built.returncode}")
    # Cargo reports where it wrote each program, which depends on the user's target directory and triple.
    messages = (json.loads(line) for line in built.stdout.splitlines() if line.startswith(b"{"))
    return next(Path(message["executable"]).parent for message in messages if message.get("executable"))


def platform_tag() -> str:
    """Returns the wheel's platform tag. On Linux, only auditwheel may upgrade it to manylinux."""
    if sys.platform != "darwin":
        return sysconfig.get_platform().replace("-", "_").replace(".", "_")
    # sysconfig describes the interpreter, which is often universal2, but cargo builds for one architecture.
    major, minor, *_ = [*os.environ.get("MACOSX_DEPLOYMENT_TARGET", MACOS_VERSION).split("."), "0"]
    # From macOS 11 on, pip accepts only tags whose minor version is 0.
    return f"macosx_{major}_{minor if int(major) < 11 else 0}_{platform.machine()}"
