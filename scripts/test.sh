#!/usr/bin/env bash
# Runs the linters and the tests.
#
# Usage: scripts/test.sh [lint|rust|python|clusters]... [--all]
#
#   lint       rustfmt, Clippy, rustdoc, Ruff, mypy and ShellCheck
#   rust       unit tests, simulated clusters, and tests with real processes
#   python     pytest against the installed wheel: the API, the examples, the docs and the scripts
#   clusters   the Slurm, Kubernetes and tuning examples in network namespaces (needs root)
#   --all      adds mutation tests, S3, Ray, and many more seeds and fault schedules (takes hours)
#
# Without a part, all four run. A failing step does not stop the others, and a table at the end lists every result.
# Python packages are installed under target/. As root, missing system packages are installed with apt-get.
# Exit codes: 0 no step failed; 1 a step failed, or was skipped while CI is set; 2 usage; 130 interrupted.

# There is no `set -e` here, because the run continues after a failure. Each step runs with it.
set -uo pipefail

# `scripts/test.sh &` in another script starts with SIGINT ignored. Tests that press Ctrl-C would inherit that.
if [ -n "$(trap -p INT)" ] && env --default-signal=INT true 2>/dev/null; then
    exec env --default-signal=INT,QUIT "$BASH" "${BASH_SOURCE[0]}" "$@"
fi
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

all=false
parts=""
for argument in "$@"; do
    case "$argument" in
        lint | rust | python | clusters) parts="$parts $argument" ;;
        --all) all=true ;;
        -h | --help) sed -n '2,/^$/s/^# \{0,1\}//p' scripts/test.sh; exit 0 ;;
        *)
            echo "error: unknown argument \`$argument\`" >&2
            echo "hint: scripts/test.sh [lint|rust|python|clusters]... [--all]" >&2
            exit 2
            ;;
    esac
done
selected() { [[ "${parts:- lint rust python clusters} " == *" $1 "* ]]; }

mkdir -p "${CARGO_TARGET_DIR:-target}" || exit
target="$(cd "${CARGO_TARGET_DIR:-target}" && pwd)"
source scripts/test/steps.sh
source scripts/test/setup.sh
source scripts/test/lint.sh
source scripts/test/rust.sh
source scripts/test/python.sh
source scripts/test/clusters.sh

# The parts are interleaved so that downloads and the simulation overlap with builds and with tests that mostly wait.
require_toolchain
background install_dependencies
if selected rust; then background simulation_tests; fi
if selected rust || selected python || selected clusters; then step "build: programs" build_programs; fi
if selected lint; then lint_rust; fi
if selected rust; then rust_tests; fi
await install_dependencies
if selected lint; then lint_python_and_shell; fi
if selected python; then python_tests; fi
if selected clusters; then cluster_tests; fi
if selected rust; then
    timing_tests
    await simulation_tests
    if "$all"; then step "rust: checkpoints on S3" scripts/test-s3.sh; fi
fi
"$all" || printf '\nMutation tests, S3, Ray and the long sweeps run only with --all.\n'
summarize
