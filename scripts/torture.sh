#!/usr/bin/env bash
# Trains under many seeded fault schedules, and reports the ones that fail.
#
# Usage: scripts/torture.sh [COUNT|FIRST..END] [relay|kills|virtual]...
#
#   kills     kills and suspends workers
#   relay     drops, duplicates and delays packets, and cuts connections
#   virtual   does the same as relay in virtual time, the only kind where a seed replays exactly
#
# Every push must be applied exactly once or be void, and sync and fedavg must produce a model that is bitwise identical
# to that of an undisturbed run. The default is 50 schedules of each kind, which takes under an hour on two cores.
# Exit codes: 0 all passed; 1 some failed; 2 usage; 130 interrupted.
set -euo pipefail

usage() {
    echo "error: $1" >&2
    echo "hint: scripts/torture.sh [COUNT|FIRST..END] [relay|kills|virtual]..." >&2
    exit 2
}

first=0 end=50
if [[ "${1:-}" =~ ^([0-9]+)\.\.([0-9]+)$ ]]; then
    first="${BASH_REMATCH[1]}" end="${BASH_REMATCH[2]}"
    shift
elif [[ "${1:-}" =~ ^[0-9]+$ ]]; then
    end="$1"
    shift
fi
((first < end)) || usage "the seed range $first..$end is empty"
kinds=("${@:-all}")
[[ "${kinds[*]}" == all ]] && kinds=(virtual kills relay)
for kind in "${kinds[@]}"; do
    [[ "$kind" =~ ^(relay|kills|virtual)$ ]] || usage "unknown kind \`$kind\`"
done

source "$(dirname "${BASH_SOURCE[0]}")/build.sh"
export CARGO_TARGET_DIR="$target"
logs="$(mktemp -d "${TMPDIR:-/tmp}/windlass-torture.XXXXXX")"
mkdir "$logs/runs"

# Each test runs in its own process group, so that one signal kills all its processes, including suspended workers.
set -m
running=
clean_up() {
    if [[ -n "$running" ]]; then
        kill -KILL -- "-$running" 2>/dev/null || true
        wait "$running" 2>/dev/null || true
        running=
    fi
    rm -rf "$logs/runs"
    rmdir "$logs" 2>/dev/null || echo "The test logs are in $logs" >&2
}
trap clean_up EXIT
trap 'exit 130' INT TERM HUP

run_test() {
    local manifest=(--manifest-path "$root/Cargo.toml" --release --locked --quiet)
    case "$1" in
        virtual) cargo test "${manifest[@]}" -p windlass-transport --test it -- --nocapture virtual_time:: ;;
        kills) cargo test "${manifest[@]}" -p windlass-process-tests --test it -- --nocapture torture:: ;;
        relay) cargo test "${manifest[@]}" -p windlass-process-tests --test it -- --nocapture relay::slow:: ;;
    esac
}

failed=()
for kind in "${kinds[@]}"; do
    for ((seed = first; seed < end; seed++)); do
        log="$logs/$kind-$seed.log" started=$SECONDS
        TMPDIR="$logs/runs" WINDLASS_TORTURE="$seed..$((seed + 1))" run_test "$kind" >"$log" 2>&1 </dev/null &
        running=$!
        if wait "$running"; then
            verdict=passed
            rm "$log"
        else
            verdict="FAILED, see $log"
            failed+=("$kind $seed")
        fi
        running=
        echo "$kind, seed $seed, $((seed - first + 1)) of $((end - first)): $verdict ($((SECONDS - started)) s)"
    done
done
if ((${#failed[@]} > 0)); then
    printf 'error: %s of the schedules failed\nhint: repeat one with\n' "${#failed[@]}" >&2
    for each in "${failed[@]}"; do
        echo "  scripts/torture.sh ${each##* }..$((${each##* } + 1)) ${each%% *}" >&2
    done
    exit 1
fi
echo "all passed"
