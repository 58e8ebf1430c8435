#!/usr/bin/env bash
# Builds Windlass and compares sync, async and FedAvg on MNIST, with a tuned learning rate for each mode.
#
# Usage: scripts/compare.sh [EXPERIMENT] [flags of `windlass compare`]
#
# By default it simulates eight workers whose step times vary, which takes under a minute on two cores.
# The experiments of docs/guides/sync-async-or-fedavg.md are workers, stragglers, non-iid and links, and --long runs all four.
# Your flags replace those below. The reports go to runs/compare-*, and an interrupted comparison resumes.
set -euo pipefail

experiments=(quick)
case "${1:-}" in
    -h | --help) sed -n '2,/^set /s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 0 ;;
    --long) experiments=(workers stragglers non-iid links); shift ;;
    workers | stragglers | non-iid | links) experiments=("$1"); shift ;;
esac
given=("$@")
source "$(dirname "${BASH_SOURCE[0]}")/build.sh"

# compare [FLAG VALUE]...
compare() {
    local flags=(--simulate)
    # With eight workers, each has the data of one client, so every mode sees the same skew.
    set -- --out "runs/compare-$experiment" --model mlp:784-64-10 --clients 8 --local-steps 10 --lr auto "$@"
    while (($#)); do
        # A fixed learning rate leaves nothing to tune.
        [[ " ${given[*]:-} " == *" $1"[\ =]* || $1 == --grid-epochs && " ${given[*]:-} " == *" --lr"[\ =]* ]] ||
            flags+=("$1" "$2")
        shift 2
    done
    "$target/release/windlass" compare "${flags[@]}" ${given[@]+"${given[@]}"}
}

modes=sync,async,fedavg
varying=(--step-time exp:10ms --target 0.93)
equal=(--workers 8 --step-time const:10ms --epochs 3 --seeds 3)
for experiment in "${experiments[@]}"; do
    case "$experiment" in
        quick) compare --modes "$modes" "${varying[@]}" --epochs 2 --grid-epochs 0.5 --workers 8 --link-rate 1gbit ;;
        workers) compare --modes "$modes" "${varying[@]}" --epochs 3 --seeds 3 --vary workers=1,2,4,8 ;;
        stragglers) compare --modes "$modes,sync:1" "${equal[@]}" --target 0.93 --slow-workers 1 --vary slow-factor=1,2,4,8 ;;
        non-iid) compare --modes "$modes" "${equal[@]}" --vary partition=iid,dirichlet:0.5,dirichlet:0.1,shards:2 ;;
        links) compare --modes "$modes" "${equal[@]}" --target 0.93 --vary link-rate=50mbit,200mbit,1gbit ;;
    esac
done
