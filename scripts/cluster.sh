#!/usr/bin/env bash
# Trains a built-in model with plain windlass-ps and windlass-worker processes on 127.0.0.1, without the launcher.
# Use it as a template for starting a run with your own tools.
#
# Usage: scripts/cluster.sh RUN_DIRECTORY [flags of `windlass plan`]
#
# This example ranks three modes on the same data, budget and batch size, and evaluates each every 6,000 examples,
# which is one round. The learning rates come from `windlass compare --lr auto --target 0.92` with one seed.
#
#   for seed in 1 2 3; do
#       same=(--servers 2 --workers 2 --clients 20 --batch-size 64 --epochs 3 --seed "$seed")
#       steps=(--schedule constant --warmup 0 --evaluate-every 6000)
#       scripts/cluster.sh "runs/manual/sync-$seed" "${same[@]}" "${steps[@]}" --mode sync --lr 0.464
#       scripts/cluster.sh "runs/manual/async-$seed" "${same[@]}" "${steps[@]}" --mode async --lr 0.215
#       scripts/cluster.sh "runs/manual/fedavg-$seed" "${same[@]}" --mode fedavg --cohort 2 --local-lr 0.464
#   done
#   windlass report runs/manual --target 0.95 --out runs/report
#
# It uses the programs on PATH, or builds them if they are not installed. Unlike `windlass train`, it does not restart
# processes: if one fails, it stops the others and exits with that process's code.
set -euo pipefail

case "${1:--}" in
    -h | --help) sed -n '2,/^$/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 0 ;;
    -*) echo "error: the first argument must be a run directory, such as runs/sync" >&2; exit 2 ;;
esac
run="$1"
shift
[ ! -e "$run" ] || { printf 'error: %s already exists\nhint: choose another run directory\n' "$run" >&2; exit 2; }
for flag in "$@"; do
    case "$flag" in
        -- | --worker-program* | --variable*)
            printf 'error: this script runs only the built-in worker\nhint: use windlass train\n' >&2
            exit 2
            ;;
    esac
done
if ! command -v windlass-ps >/dev/null; then
    source "$(dirname "${BASH_SOURCE[0]}")/build.sh"
    PATH="$target/release:$PATH"
fi

# This directory holds private keys, so it is removed on exit.
private="$(mktemp -d "${TMPDIR:-/tmp}/windlass-cluster.XXXXXX")"
clean_up() {
    for pid in $(jobs -p); do kill "$pid" 2>/dev/null || true; done
    wait
    rm -rf "$private"
}
trap clean_up EXIT
trap 'exit 130' INT TERM HUP

# 1. The plan describes the whole run. Only server 0, the coordinator, reads the file.
windlass plan --out "$private/plan.toml" "$@"
servers="$(sed -n 's/^servers = //p' "$private/plan.toml")"
workers="$(sed -n 's/^workers = //p' "$private/plan.toml")"

# 2. Each process authenticates with its own identity, which also determines its rank.
windlass identities --out "$private" --servers "$servers" --workers "$workers" >/dev/null

# 3. The coordinator listens on a free port and prints its address.
: >"$private/output"
windlass-ps --identity "$private/server-0.pem" --listen 127.0.0.1:0 --plan "$private/plan.toml" --run-dir "$run" \
    >"$private/output" &
running=$!
until coordinator="$(sed -n 's/^listening on //p' "$private/output")" && [ -n "$coordinator" ]; do
    kill -0 "$running" 2>/dev/null || { wait "$running"; exit; }
    sleep 0.1
done

# 4. The other servers and the workers need only the coordinator's address, and may start in any order.
for ((rank = 1; rank < servers; rank++)); do
    windlass-ps --identity "$private/server-$rank.pem" --listen 127.0.0.1:0 --coordinator "$coordinator" >/dev/null &
    running="$running $!"
done

# 5. Servers do not evaluate the model. This optional observer does, and records the curve for `windlass report`.
# The workers start once it says that the run is waiting for them, so that it misses no evaluation.
: >"$private/observed"
windlass watch --identity "$private/observer.pem" --coordinator "$coordinator" --record "$run" >"$private/observed" 2>&1 &
observer=$!
running="$running $observer"
until grep -q '^waiting for' "$private/observed" || ! kill -0 "$observer" 2>/dev/null; do sleep 0.1; done
for ((rank = 0; rank < workers; rank++)); do
    windlass-worker --identity "$private/worker-$rank.pem" --coordinator "$coordinator" &
    running="$running $!"
done
echo "Monitor the run with: windlass top $coordinator --identity $private/observer.pem" >&2

# 6. Every process exits with code 0 when the run is complete. The first one that fails ends this script.
while [ -n "$running" ]; do
    sleep 0.2
    alive=""
    for pid in $running; do
        if kill -0 "$pid" 2>/dev/null; then
            alive="$alive $pid"
        else
            wait "$pid" || {
                code=$?
                [ "$pid" != "$observer" ] || tail -n 3 "$private/observed" >&2
                exit "$code"
            }
        fi
    done
    running="$alive"
done
windlass eval "$run"
