# Builds the programs into $target/release, and sets $root and $target. Other scripts source this file.
# shellcheck shell=bash

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"

if ! command -v cargo >/dev/null; then
    echo "error: cargo is not installed" >&2
    echo "hint: install Rust from https://rustup.rs, then open a new shell" >&2
    exit 6
fi

target="${CARGO_TARGET_DIR:-$root/target}"
case "$target" in
    /*) ;;
    *) target="$PWD/$target" ;;
esac
cargo build --manifest-path "$root/Cargo.toml" --target-dir "$target" --release --locked -p windlass
