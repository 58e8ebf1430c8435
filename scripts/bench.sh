#!/usr/bin/env bash
# Runs the benchmarks behind docs/benchmarks.md.
#
# Usage: scripts/bench.sh [PART]...
#        scripts/bench.sh PART [FLAG]...     `scripts/bench.sh PART --help` lists the flags of a part
#
# Parts: wire bound scaling round stall checkpoints replicas sessions apply roofline codecs gradients links accuracy
# overlap peers. The default, `all`, omits `peers`, which installs TensorFlow into target/peers/venv to compare with it.
# The parts scaling, links and accuracy are runs of `windlass compare`, and take its other flags.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
all=(wire bound scaling round stall checkpoints replicas sessions apply roofline codecs gradients links accuracy overlap)
case "${1:-}" in
    -h | --help) sed -n '2,/^$/s/^# \{0,1\}//p' scripts/bench.sh; exit 0 ;;
esac
parts=()
while (($#)) && [[ "$1" != -* ]]; do
    case "$1" in
        all) parts+=("${all[@]}") ;;
        *)
            [[ " ${all[*]} peers " == *" $1 "* ]] || {
                echo "error: unknown benchmark \`$1\`" >&2
                echo "hint: choose from ${all[*]} peers all" >&2
                exit 2
            }
            parts+=("$1")
            ;;
    esac
    shift
done
((${#parts[@]})) || parts=("${all[@]}")
if (($#)) && ((${#parts[@]} != 1)); then
    echo "error: flags require exactly one benchmark" >&2
    echo "hint: scripts/bench.sh PART $*" >&2
    exit 2
fi
target="${CARGO_TARGET_DIR:-target}/release"
cargo build --release --locked --workspace --bins

# compare_codecs MODE FLAG...: compares one row for each pair of codecs with a row in f32.
compare_codecs() {
    local mode="$1" modes="f32=$1" settings=() codecs row
    shift
    for codecs in bf16/bf16 f16/f16 int8/int8 factors/int8 sign/int8 topk:1%/int8; do
        row="${codecs%%[:/]*}"
        modes="$modes,$row=$mode"
        settings+=(--set "$row:push-codec=${codecs%/*}" --set "$row:pull-codec=${codecs#*/}")
    done
    "$target/windlass" compare --modes "$modes" "${settings[@]}" --servers 1 --workers 2 --no-baselines "$@"
}

for part in "${parts[@]}"; do
    case "$part" in
        scaling) "$target/windlass" compare --modes sync,async,ssp:4 --vary workers=1,2,4,8 --epochs 2 --seeds 3 "$@" ;;
        links) compare_codecs async --link-rate 100mbit --epochs 3 --lr 0.4 --target 0.97 "$@" ;;
        accuracy) compare_codecs sync --schedule cosine:0 --epochs 10 --seeds 5 "$@" ;;
        wire) "$target/push-pull" "$@" ;;
        apply | codecs | gradients) cargo bench --locked -p windlass-benches --bench "$part" -- "$@" ;;
        peers) benches/peers/run.sh "$@" ;;
        *) "$target/$part" "$@" ;;
    esac
done
