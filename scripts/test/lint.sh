# The `lint` part of scripts/test.sh.
# shellcheck shell=bash

lint_rust() {
    step "lint: rustfmt" cargo fmt --all --check
    # The release profile shares its build scripts and macros with the tests.
    step "lint: Clippy" cargo clippy --release --locked --workspace --all-targets --keep-going -- -D warnings
    step "lint: rustdoc" env RUSTDOCFLAGS="-D warnings" cargo doc --release --locked --workspace --no-deps --keep-going
}

lint_python_and_shell() {
    if needs "lint: Ruff and mypy" "setup: target/python"; then
        step "lint: Ruff" "$target/python/bin/ruff" check
        step "lint: Ruff format" "$target/python/bin/ruff" format --check
        step "lint: mypy" "$target/python/bin/mypy" --cache-dir "$target/mypy"
    fi
    if has shellcheck; then
        step "lint: ShellCheck" shellcheck --external-sources --check-sourced --source-path=SCRIPTDIR \
            .ci/run scripts/*.sh tests/clusters/*.sh benches/peers/*.sh examples/slurm/*.sbatch
    else
        skip "lint: ShellCheck" "needs shellcheck"
    fi
}
