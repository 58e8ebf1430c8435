#!/usr/bin/env bash
# Runs the linters and the tests.
#
# Usage: scripts/test.sh [--ci | --all] [--skip-quick] [PART]...
#
# Without a flag, it runs the quick tier, which needs no root.
#   --ci           adds all other linters, the fault and framework tests, and the examples
#   --all          adds the wide sweeps, and tests a release build in fresh interpreters (takes hours)
#   --skip-quick   with --ci, omits the quick tier
#
# Without a part, all parts of the tier run.
#   lint           rustfmt, Ruff and import-linter; with --ci also Clippy, mypy and ShellCheck; with --all also rustdoc
#   rust           unit tests, simulated clusters, and tests with real processes
#   hunt           the simulator's search for failures: 200 seeds, 600 with --ci, 300,000 with --all
#   python         pytest against the installed wheel: the API, the examples, the docs and the scripts
#   mutations      (--all) breaks one rule of the cores at a time, which a test must notice
#   newest         (--ci) some quick Python tests and the contract tests, on the newest Python and PyTorch
#   clusters       (--ci) the Slurm, Kubernetes and tuning examples in network namespaces; with --all also Ray
#   sweeps         (--all) the Python tests marked `slow`
#   s3             (--all) checkpoints on a local S3 server
#   pytorch        (--all) the contract tests on the oldest and newest supported versions of PyTorch
#   upgrade        (--all) completes studies that a released version has begun
#   macos          (--all) checks that the code compiles for macOS, without warnings
#   arm            (--all) builds for ARM Linux, and trains with a worker under qemu, which must not change the model
#
# A failing step does not stop the others. The run ends with the slowest tests, and the result and time of each step.
# Everything is built and installed under target/, but not in target/release.
# Exit codes: 0 no step failed; 1 a step failed, or was skipped while CI is set; 2 usage; 130 interrupted.

# There is no `set -e` here, because the run continues after a failure. Each step runs with it.
set -uo pipefail

# `scripts/test.sh &` in another script starts with SIGINT ignored. Tests that press Ctrl-C would inherit that.
if [ -n "$(trap -p INT)" ] && env --default-signal=INT true 2>/dev/null; then
    exec env --default-signal=INT,QUIT "$BASH" "${BASH_SOURCE[0]}" "$@"
fi
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

usage_error() {
    echo "error: $1" >&2
    echo "hint: see scripts/test.sh --help" >&2
    exit 2
}

# Which tiers run.
quick=true ci=false all=false
parts=""
for argument in "$@"; do
    case "$argument" in
        --ci) ci=true ;;
        --all) ci=true all=true ;;
        --skip-quick) quick=false ;;
        -h | --help) sed -n '2,/^$/s/^# \{0,1\}//p' scripts/test.sh; exit 0 ;;
        *) parts="$parts $argument" ;;
    esac
done
quick_parts="lint rust hunt python" ci_parts="newest clusters" all_parts="mutations sweeps s3 pytorch upgrade macos arm"
contains() { [[ " $1 " == *" $2 "* ]]; }
for part in $parts; do
    contains "$quick_parts $ci_parts $all_parts" "$part" || usage_error "unknown argument \`$part\`"
    if contains "$ci_parts" "$part" && ! "$ci"; then usage_error "\`$part\` requires --ci or --all"; fi
    if contains "$all_parts" "$part" && ! "$all"; then usage_error "\`$part\` requires --all"; fi
done
if ! "$quick" && { "$all" || ! "$ci"; }; then usage_error "--skip-quick applies only to --ci"; fi
if [ -z "$parts" ]; then
    parts="$quick_parts"
    if "$ci"; then parts="$parts $ci_parts"; fi
    if "$all"; then parts="$parts $all_parts"; fi
fi

# selected PART...: succeeds if any of these parts runs.
selected() {
    local part
    for part in "$@"; do contains "$parts" "$part" && return; done
}

mkdir -p "${CARGO_TARGET_DIR:-target}" || exit
target="$(cd "${CARGO_TARGET_DIR:-target}" && pwd)"
source scripts/test/steps.sh
source scripts/test/setup.sh
source scripts/test/lint.sh
source scripts/test/rust.sh
source scripts/test/python.sh
source scripts/test/clusters.sh
source scripts/test/platforms.sh

require_toolchain
background install_dependencies
build
background low_priority_steps
if selected rust; then rust_tests; fi
await install_dependencies
if selected lint; then lint_python_and_shell; fi
if selected python sweeps; then python_tests; fi
if selected newest; then newest_tests; fi
if selected clusters; then cluster_tests; fi
if selected s3; then s3_tests; fi
if selected pytorch; then pytorch_version_tests; fi
if selected upgrade; then upgrade_tests; fi
if selected macos; then macos_tests; fi
if selected arm; then arm_tests; fi
await low_priority_steps
summarize
