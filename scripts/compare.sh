#!/usr/bin/env bash
# Builds Windlass and compares five modes on MNIST, partitioned evenly (iid) and by class (shards:2).
#
# Usage: scripts/compare.sh [--long] [flags of `windlass compare`]
#
# By default it uses learning rates that were tuned in advance, and takes under ten minutes on two cores.
# With --long it tunes each mode's learning rate and runs three seeds, which takes about half an hour.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/build.sh"

long=false
if [ "${1:-}" = --long ]; then
    long=true
    shift
fi

# compare PARTITION TARGET_ACCURACY LEARNING_RATES [FLAG]...
compare() {
    local partition="$1" accuracy="$2" tuning=(--mode-lrs "$3") out="runs/compare-2nn-${1//:/-}"
    shift 3
    if "$long"; then
        tuning=(--lr auto --seeds 3)
        out="$out-long"
    fi
    echo "== $partition" >&2
    "$target/release/windlass" compare --modes sync,async,ssp:4,fedavg,fedbuff:2 --model 2nn --clients 100 \
        --partition "$partition" --target "$accuracy" --workers 2 --servers 1 --out "$out" "${tuning[@]}" "$@"
}

# These are the learning rates that `--lr auto` chose with seed 1.
compare iid 0.97 sync=0.464,async=0.215,ssp:4=0.215,fedavg=0.215,fedbuff:2=0.215 "$@"
compare shards:2 0.9 sync=0.464,async=0.215,ssp:4=0.215,fedavg=0.215,fedbuff:2=0.1 "$@"
