# The parts `macos` and `arm` of scripts/test.sh, which cross-compile on x86 Linux.
# shellcheck shell=bash

# Where qemu finds the C library for ARM.
arm_root="${QEMU_LD_PREFIX:-/usr/aarch64-linux-gnu}"

# can_cross_compile NAME TARGET: succeeds if cross_cargo can work here. Otherwise it records NAME as skipped.
can_cross_compile() {
    [ "$(uname -sm)" = "Linux x86_64" ] || { skip "$1" "needs x86 Linux"; return 1; }
    has micromamba || rustup target add "$2" || { skip "$1" "needs rustup's target $2, or micromamba"; return 1; }
}

# cross_cargo SUBCOMMAND TARGET ARGUMENT...: runs Cargo with warnings denied, and without optimization, which would take
# several times as long. Zig compiles the C code and links, and needs no SDK from Apple.
cross_cargo() {
    create_venv wheel-tools
    pip_install wheel-tools --requirement scripts/wheel-requirements.txt
    export PATH="$target/wheel-tools/bin:$PATH"
    if ! rustup target add "$2"; then
        # conda-forge lacks the standard library for some targets and versions, so Cargo builds it.
        [ -x "$target/rust/bin/cargo" ] || micromamba create --quiet --yes --no-deps --prefix "$target/rust" \
            --channel conda-forge rust=1.100 rust-src=1.100 rust-std-x86_64-unknown-linux-gnu=1.100
        export PATH="$target/rust/bin:$PATH" RUSTC_BOOTSTRAP=1 CARGO_UNSTABLE_BUILD_STD=std
    fi
    RUSTFLAGS="-D warnings -C opt-level=0 -C debuginfo=0" CFLAGS="-O0 -g0 -fno-sanitize=undefined" \
        cargo-zigbuild "$1" --locked --target "$2" --target-dir "$target/cross" "${@:3}"
}

# Checks the code of the wheel, without linking it.
macos_tests() {
    can_cross_compile "macos: check" aarch64-apple-darwin || return 0
    step "macos: check" cross_cargo check aarch64-apple-darwin --package windlass --package windlass-python \
        --features windlass/object-store,windlass/parquet
}

# same_model_with_arm_worker FLAG...: trains on x86, and again with worker 0 on ARM, and compares the models.
same_model_with_arm_worker() {
    local work
    work="$(mktemp -d "$scratch/arm.XXXXXX")"
    # The allocator's variable keeps the worker from executing itself again, which would bypass qemu.
    cat >"$work/windlass-worker" <<SCRIPT
#!/bin/sh
case "\$*" in *worker-0.pem*) ;; *) exec "$target/debug/windlass-worker" "\$@" ;; esac
touch "$work/emulated"
MALLOC_TRIM_THRESHOLD_=67108864 exec qemu-aarch64 -L "$arm_root" -cpu neoverse-n1 \\
    "$target/cross/aarch64-unknown-linux-gnu/debug/windlass-worker" "\$@"
SCRIPT
    chmod +x "$work/windlass-worker"
    awk 'BEGIN { for (row = 0; row < 200; row++) { for (i = 0; i < 64; i++) printf "%.3f,", rand(); print row % 4 } }' \
        >"$work/data.csv"
    set -- --data "$work/data.csv" --label-column 65 --model mlp:64-64-4 --servers 1 --workers 2 --batch-size 16 "$@"
    PATH="$target/debug:$PATH" timeout 300 scripts/cluster.sh "$work/x86" "$@"
    PATH="$work:$target/debug:$PATH" timeout 300 scripts/cluster.sh "$work/mixed" "$@"
    [ -e "$work/emulated" ] || { echo "error: no worker ran under qemu" >&2; return 1; }
    cmp "$work/x86/model.safetensors" "$work/mixed/model.safetensors"
}

arm_tests() {
    can_cross_compile "arm: build" aarch64-unknown-linux-gnu || return 0
    step "arm: build" cross_cargo zigbuild aarch64-unknown-linux-gnu --package windlass
    if ! has qemu-aarch64 || [ ! -d "$arm_root" ]; then
        skip "arm: training" "needs qemu-user and libc6-arm64-cross"
        return
    fi
    needs "arm: training" "arm: build" "build: workspace" || return 0
    step "arm: sync gives the model of x86" same_model_with_arm_worker --mode sync --epochs 2
    step "arm: FedAvg gives the model of x86" same_model_with_arm_worker --mode fedavg --clients 4 --rounds 3 \
        --fraction 1 --push-codec int8 --pull-codec f16
}
