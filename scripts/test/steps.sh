# Runs the steps of scripts/test.sh, records their results, and prints the summary.
# shellcheck shell=bash

# Holds the results, one per line, and the output of background jobs.
scratch="$(mktemp -d "${TMPDIR:-/tmp}/windlass-test.XXXXXX")" || exit
: >"$scratch/results"
: >"$scratch/test-times"
# Many tests wait for other processes, so more of them run than there are cores. Each may need a gigabyte of memory.
parallel_tests=$(($(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN) + 2))
((parallel_tests <= 8)) || parallel_tests=8

clean_up() {
    local job
    for job in $(jobs -p); do kill -- "-$job" 2>/dev/null; done
    rm -rf "$scratch"
}
trap clean_up EXIT
trap 'exit 130' INT TERM HUP

# record RESULT NAME DETAIL
record() { printf '%s\t%s\t%s\n' "$1" "$2" "$3" >>"$scratch/results"; }

# Reads lines of the form "SECONDS TEST".
record_test_times() { cat >>"$scratch/test-times"; }

# skip NAME REASON
skip() { record skipped "$1" "$2"; }

# passed NAME: succeeds if that step has run and passed.
passed() { cut -f 1,2 "$scratch/results" | grep -xF "passed"$'\t'"$1" >/dev/null; }

# needs NAME STEP...: succeeds if all these steps passed. Otherwise it records NAME as skipped.
needs() {
    local name="$1" prerequisite
    shift
    for prerequisite in "$@"; do
        passed "$prerequisite" || { skip "$name" "needs \"$prerequisite\""; return 1; }
    done
}

# Runs a command as a job with its own process group, so that clean_up can stop everything that it started.
spawn() {
    set -m
    "$@" </dev/null &
    set +m
}

# run_step NAME COMMAND...: runs the command under `set -e` and records the result.
# Do not call it in a condition or before `&&` or `||`, where bash ignores `set -e`.
run_step() {
    local name="$1" started=$SECONDS code
    shift
    printf '\n== %s (at %s s)\n' "$name" "$SECONDS"
    (set -e; "$@")
    code=$?
    if ((code == 0)); then
        record passed "$name" "$((SECONDS - started)) s"
    else
        record FAILED "$name" "$((SECONDS - started)) s, exit code $code"
    fi
}

# step NAME COMMAND...: run_step for the main script. Waiting for a job lets a signal interrupt it at once.
step() {
    spawn run_step "$@"
    wait "$!" || record FAILED "$1" "killed"
}

# background FUNCTION: starts a function that calls run_step. `await FUNCTION` waits for it and prints its output.
background() {
    spawn "$1" >"$scratch/$1.log" 2>&1
    echo "$!" >"$scratch/$1.pid"
}

await() {
    local code=0
    wait "$(cat "$scratch/$1.pid")" || code=$?
    cat "$scratch/$1.log"
    ((code == 0)) || record FAILED "$1" "exit code $code"
}

# in_parallel PREFIX COMMAND... -- ITEM...: runs `COMMAND... ITEM` for each item, three at a time, because these tests
# mostly wait. It prints each item's output in one piece, and records a failure as "PREFIX ITEM".
in_parallel() {
    local prefix="$1" command=()
    shift
    while [ "$1" != -- ]; do
        command+=("$1")
        shift
    done
    shift
    # shellcheck disable=SC2016 # The inner shell expands these variables.
    printf '%s\0' "$@" | xargs -0 -n 1 -P 3 "$BASH" -c '
        results="$1" name="$2 ${!#}"
        shift 2
        log="$(mktemp "$results.XXXXXX")"
        "$@" >"$log" 2>&1
        code=$?
        printf "\n-- %s\n%s\n" "$name" "$(cat "$log")"
        [ "$code" = 0 ] && exit
        printf "FAILED\t%s\texit code %s\n" "$name" "$code" >>"$results"
        exit 1' bash "$scratch/results" "$prefix" "${command[@]}"
}

count() { grep -c "^$1" "$scratch/results"; }

# Prints the slowest tests and the results of all steps, and exits. The slowest steps come first, and failures last.
summarize() {
    local result
    if [ -s "$scratch/test-times" ]; then
        printf '\n== Slowest tests\n'
        LC_ALL=C sort -rn "$scratch/test-times" | uniq | awk 'NR <= 20 { seconds = $1; $1 = ""; printf "%6.1f s %s\n", seconds, $0 }'
    fi
    if selected rust && ! has cargo-nextest; then printf '\nInstall cargo-nextest to see the times of the Rust tests.\n'; fi
    printf '\n== Summary (%s s)\n' "$SECONDS"
    for result in passed skipped FAILED; do
        sort -s -t $'\t' -k 3,3rn "$scratch/results" |
            awk -F '\t' -v result="$result" '$1 == result { printf "%-8s %-44s %s\n", $1, $2, $3 }'
    done
    printf '\n%s passed, %s skipped, %s failed\n' "$(count passed)" "$(count skipped)" "$(count FAILED)"
    [ "$(count FAILED)" = 0 ] || exit 1
    if [ "$(count skipped)" != 0 ] && [ -n "${CI:-}" ]; then
        echo "error: a skip counts as a failure when CI is set, because those tests would never run" >&2
        exit 1
    fi
    exit 0
}
