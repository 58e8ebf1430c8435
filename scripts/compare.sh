#!/usr/bin/env bash
# Builds Windlass and compares training modes on MNIST, with a tuned learning rate for each mode.
#
# Usage: scripts/compare.sh [--long] [flags of `windlass compare`]
#
# By default it compares five modes on IID and on non-IID data, which takes about three minutes on two cores.
# With --long it runs the four experiments of docs/guides/sync-async-or-fedavg.md, on a simulated cluster, in about 8 minutes.
# Your flags replace those below. The reports go to runs/compare-*, and an interrupted comparison resumes.
set -euo pipefail

long=false
case "${1:-}" in
    -h | --help) sed -n '2,/^set /s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 0 ;;
    --long) long=true; shift ;;
esac
given=("$@")
source "$(dirname "${BASH_SOURCE[0]}")/build.sh"

# compare NAME [FLAG VALUE]...
compare() {
    local flags=()
    if "$long"; then flags=(--simulate); fi
    echo "== $1" >&2
    set -- --out "runs/compare-$1" "${@:2}" --lr auto
    while (($#)); do
        [[ " ${given[*]:-} " == *" $1"[\ =]* ]] || flags+=("$1" "$2")
        shift 2
    done
    "$target/release/windlass" compare "${flags[@]}" ${given[@]+"${given[@]}"}
}

if ! "$long"; then
    short=(--modes "sync,async,ssp:4,fedavg,fedbuff:2" --model 2nn --servers 1 --workers 2 --clients 100 --epochs 4)
    compare 2nn-iid "${short[@]}" --partition iid --target 0.95
    compare 2nn-shards-2 "${short[@]}" --partition shards:2 --target 0.85
    exit
fi

# With eight workers, each has the data of one client, so every mode sees the same skew.
common=(--model mlp:784-64-10 --clients 8 --fraction 1 --local-steps 10 --epochs 3 --seeds 3)
modes="sync,async,fedavg"
compare workers "${common[@]}" --modes "$modes" --step-time exp:10ms --target 0.93 --vary workers=1,2,4,8
common+=(--workers 8 --step-time const:10ms)
compare stragglers "${common[@]}" --modes "$modes,sync:1" --slow-workers 1 --target 0.93 --vary slow-factor=1,2,4,8
compare non-iid "${common[@]}" --modes "$modes" --vary partition=iid,dirichlet:0.5,dirichlet:0.1,shards:2
compare links "${common[@]}" --modes "$modes" --target 0.93 --vary link-rate=50mbit,200mbit,1gbit
