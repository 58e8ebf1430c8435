#!/usr/bin/env bash
# Searches for inputs that break our parsers, guided by coverage.
#
# Usage: scripts/fuzz.sh [SECONDS] [TARGET]...
#
# The targets are the files in tests/process/tests/fuzz/targets, and those of tests/python/fuzz.py. By default, each one
# runs for 600 seconds of CPU time. A target fails if it crashes, hangs for a minute, or uses more than 2 GiB of memory.
# Its log, the inputs that it has collected and any input that fails are in target/fuzz/runs/TARGET. The next run
# continues from those inputs, including the failed ones.
#
# The Rust targets need a C++ compiler. The Python targets need the environment that `scripts/test.sh python` creates.
# Exit codes: 0 all passed; 1 some failed; 2 usage.
set -euo pipefail

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
target="${CARGO_TARGET_DIR:-$root/target}"
[[ "$target" == /* ]] || target="$PWD/$target"
work="$target/fuzz"
python="$target/python/bin/python"
cd "$root"

python_targets=(model_file positions saved_state)
rust_targets=()
for file in tests/process/tests/fuzz/targets/*.rs; do rust_targets+=("$(basename "$file" .rs)"); done

usage() {
    echo "error: $1" >&2
    echo "hint: $2" >&2
    exit 2
}

is_rust() { [[ " ${rust_targets[*]} " == *" $1 "* ]]; }
is_python() { [[ " ${python_targets[*]} " == *" $1 "* ]]; }

# Builds the Rust targets, and sets $program.
build_rust() {
    local host flags=-Cpasses=sancov-module option
    for option in level=4 inline-8bit-counters pc-table trace-compares; do
        flags+=" -Cllvm-args=-sanitizer-coverage-$option"
    done
    # With an explicit platform, the flags do not apply to build scripts.
    host="$(rustc --print host-tuple)"
    cp Cargo.lock tests/fuzz/
    RUSTFLAGS="$flags" cargo build --manifest-path tests/fuzz/Cargo.toml --target "$host" --target-dir "$work"
    program="$work/$host/debug/windlass-fuzz"
}

install_atheris() {
    [[ -x "$python" ]] || usage "$python does not exist" "run \`scripts/test.sh python\` first"
    [[ -d "$work/python" ]] || "$python" -m pip install --quiet --target "$work/python" atheris==3.1.0
}

# cpu_seconds PID: fails if the process has ended.
cpu_seconds() {
    ps -o time= -p "$1" | awk -F: '{ for (i = 1; i <= NF; i++) sum = 60 * sum + $i } END { print int(sum) }'
}

# fuzz NAME COMMAND...: runs one target, and reports the result.
fuzz() {
    local name="$1" directory="$work/runs/$1" used=0 status=0 now
    shift
    mkdir -p "$directory/corpus" "$directory/failed"
    WINDLASS_FUZZ_TARGET="$name" WINDLASS_FUZZ_CORPUS="$directory/corpus" "$@" \
        -max_len=4096 -timeout=60 -rss_limit_mb=2048 -print_final_stats=1 -artifact_prefix="$directory/failed/" \
        "$directory/corpus" "$directory/failed" >"$directory/log" 2>&1 &
    running=$!
    # libFuzzer can limit only the wall-clock time, which means little on a busy machine. The signal makes it
    # exit normally, once it has started up.
    while now="$(cpu_seconds "$running")"; do
        used="$now"
        if ((used >= seconds)) && grep -q INITED "$directory/log"; then break; fi
        sleep 1
    done
    kill -USR1 "$running" 2>/dev/null || true
    wait "$running" || status=$?
    running=
    if ((status == 0)); then
        awk -v name="$name" -v used="$used" '$3 == "cov:" { edges = $4 } /number_of_executed_units/ { inputs = $2 }
            END { print name ": passed; " used " CPU-seconds, " inputs " inputs, " edges " edges" }' "$directory/log"
    else
        echo "$name: FAILED after $used CPU-seconds; see $directory/log"
        failed=1
    fi
}

seconds=600
if [[ "${1:-}" =~ ^[1-9][0-9]*$ ]]; then
    seconds="$1"
    shift
fi
(($# > 0)) || set -- "${rust_targets[@]}" "${python_targets[@]}"
for name in "$@"; do
    is_rust "$name" || is_python "$name" ||
        usage "unknown target \`$name\`" "choose from ${rust_targets[*]} ${python_targets[*]}"
done

program='' running='' failed=0
trap '[[ -z "$running" ]] || kill "$running" 2>/dev/null' EXIT
for name in "$@"; do
    if is_python "$name"; then install_atheris; elif [[ -z "$program" ]]; then build_rust; fi
done
for name in "$@"; do
    if is_python "$name"; then
        PYTHONPATH="$work/python${PYTHONPATH:+:$PYTHONPATH}" fuzz "$name" "$python" tests/python/fuzz.py
    else
        fuzz "$name" "$program"
    fi
done
exit "$failed"
