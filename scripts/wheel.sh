#!/usr/bin/env bash
# Builds an optimized, stripped wheel and the source distribution of windlass-ps into dist/.
#
# Usage: scripts/wheel.sh
#
# On Linux, the wheel is linked against glibc 2.28 with Zig. auditwheel then checks its symbols and libraries, and
# tags it manylinux_2_28 only if they comply. On macOS, the wheel is built for the machine's architecture.
# The script needs Rust and Python 3.11 or later, and installs its other tools into target/wheel-tools.
set -euo pipefail
(($# == 0)) || { echo "error: scripts/wheel.sh takes no arguments" >&2; exit 2; }
cd "$(dirname "${BASH_SOURCE[0]}")/.."

mkdir -p "${CARGO_TARGET_DIR:-target}"
tools="$(cd "${CARGO_TARGET_DIR:-target}" && pwd)/wheel-tools"
[ -x "$tools/bin/pip" ] || python3 -m venv "$tools"
"$tools/bin/pip" install --quiet --disable-pip-version-check --requirement scripts/wheel-requirements.txt
export PATH="$tools/bin:$PATH"
# Files that were built earlier may lack object stores or optimization.
unset WINDLASS_BUILD_PREBUILT
# The release profile saves compile time on some crates. A wheel is built once, so it optimizes them all. Cargo adds
# these flags to those in .cargo/config.toml, unless RUSTFLAGS replaces both.
export CARGO_BUILD_RUSTFLAGS="-C opt-level=3"
unset RUSTFLAGS

if [ "$(uname -s)" = Linux ]; then
    untagged="$(mktemp -d "${TMPDIR:-/tmp}/windlass-wheel.XXXXXX")"
    trap 'rm -rf "$untagged"' EXIT
    WINDLASS_BUILD_GLIBC=2.28 python -m build --no-isolation --wheel --outdir "$untagged"
    auditwheel repair --plat "manylinux_2_28_$(uname -m)" --only-plat --wheel-dir dist "$untagged"/*.whl
else
    python -m build --no-isolation --wheel --outdir dist
fi
python -m build --no-isolation --sdist --outdir dist
ls -l dist
