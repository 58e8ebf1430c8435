# The builds of scripts/test.sh, and its parts `rust`, `hunt`, `mutations` and `s3`.
# shellcheck shell=bash

export RUSTC_WRAPPER="${RUSTC_WRAPPER-$PWD/scripts/test/rustc.sh}"

# The programs under test, and the step that builds them.
export WINDLASS_BIN="$target/debug"
programs_step="build: workspace"
if "$all"; then
    WINDLASS_BIN="$target/optimized/release" programs_step="build: release"
    # See tests/src/seeds.rs and tests/process/src/schedule.rs.
    export WINDLASS_SEED_TIMES=10 WINDLASS_TORTURE=20
fi

build() {
    local targets=(--lib --bins)
    if "$all" && selected rust python newest clusters sweeps s3 pytorch upgrade; then
        step "build: release" cargo build --locked "${targets[@]}" --release --target-dir "$target/optimized" \
            --features windlass/object-store,windlass/parquet
    fi
    # Any test target enables the features of the dev-dependencies, so all parts and `cargo test` share one build.
    if selected rust; then targets+=(--tests); else targets+=(--test help); fi
    if selected rust mutations arm || { ! "$all" && selected hunt python newest clusters; }; then
        step "build: workspace" cargo build --locked "${targets[@]}"
    fi
}

# run_rust_tests FILTER...: runs the tests that these arguments of `cargo test --` select.
run_rust_tests() {
    local log="$scratch/nextest.log" code=0
    if has cargo-nextest; then
        cargo nextest run --locked --color never --test-threads "$parallel_tests" -- "$@" 2>&1 | tee "$log" || code=$?
        sed -nE 's/^ *(PASS|FAIL|LEAK) \[ *([0-9.]+)s\] (\([^)]*\) )?/\2 /p' "$log" | record_test_times
    else
        cargo test --locked --tests --no-fail-fast -- --test-threads "$parallel_tests" --skip ci::timing:: "$@" || code=$?
        if [ "$1" = ci:: ]; then
            cargo test --locked --tests --no-fail-fast -- --test-threads 1 ci::timing:: || code=$?
        fi
    fi
    return "$code"
}

# A test's tier is given by its path: a module named `slow`, else a module named `ci`, else the quick tier.
rust_tests() {
    local ci_filter=(ci:: --skip slow::)
    needs "rust: all tests" "build: workspace" "$programs_step" || return 0
    if "$quick"; then step "rust: quick tier" run_rust_tests --skip ci:: --skip slow::; fi
    if "$ci"; then
        if can_create_hosts; then
            ci_filter+=(--include-ignored)
        else
            skip "rust: several hosts, and a full disk" "needs root on Linux, and iproute2"
        fi
        step "rust: ci tier" run_rust_tests "${ci_filter[@]}"
    fi
    if "$all"; then
        step "rust: slow tier" run_rust_tests slow::
        step "rust: the benchmarks' tests" cargo test --locked --package windlass-benches --tests
    fi
}

# The feature changes the dependencies of most crates, so only the crate that has it is built again, and not optimized.
parquet_tests() {
    run_step "rust: Parquet" nice -n 19 env RUSTFLAGS="-C opt-level=0" CFLAGS=-O0 \
        cargo test --locked --package windlass-data --features parquet --target-dir "$target/parquet" --lib parquet::
}

hunt() {
    local first=0 end=200
    if "$all"; then
        run_step "hunt: seeds 0..300000" nice -n 19 \
            cargo run --locked --profile hunt --package windlass-tests --bin hunt -- --seeds 0..300000
        return
    fi
    "$quick" || first="$end"
    if "$ci"; then end=600; fi
    needs "hunt: seeds $first..$end" "build: workspace" || return 0
    run_step "hunt: seeds $first..$end" nice -n 19 "$target/debug/hunt" --seeds "$first..$end"
}

mutation_tests() {
    needs "mutations: all patches" "build: workspace" || return 0
    run_step "mutations: all patches" nice -n 19 cargo test --locked --test mutations -- --ignored --nocapture
}

s3_tests() {
    if needs "s3: checkpoints" "$programs_step"; then step "s3: checkpoints" scripts/test-s3.sh; fi
}

# These steps only compute. At the lowest priority, they use the CPU time that the other tests leave while they wait.
low_priority_steps() {
    if selected hunt; then hunt; fi
    if selected rust && "$ci"; then parquet_tests; fi
    if selected mutations; then mutation_tests; fi
    if selected lint; then lint_rust; fi
}
