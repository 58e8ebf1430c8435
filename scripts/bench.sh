#!/usr/bin/env bash
# Runs the benchmarks behind docs/benchmarks.md.
#
# Usage: scripts/bench.sh [PART]...
#        scripts/bench.sh PART [FLAG]...     `scripts/bench.sh PART --help` lists the flags of a part
#
# Parts: wire bound scaling round stall checkpoints replicas sessions apply roofline codecs gradients links accuracy
# overlap peers. The default, `all`, omits `peers`, which installs TensorFlow into target/peers/venv to compare with it.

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
for part in "${parts[@]}"; do
    case "$part" in
        wire) "$target/push-pull" "$@" ;;
        apply | codecs | gradients) cargo bench --locked -p windlass-benches --bench "$part" -- "$@" ;;
        peers) benches/peers/run.sh "$@" ;;
        *) "$target/$part" "$@" ;;
    esac
done
