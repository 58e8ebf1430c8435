# The `lint` part of scripts/test.sh.
# shellcheck shell=bash

lint_rust() {
    if "$quick"; then run_step "lint: rustfmt" cargo fmt --all --check; fi
    "$ci" || return 0
    run_step "lint: Clippy" nice -n 19 cargo clippy --workspace --locked --all-targets --keep-going -- -D warnings
    "$all" || return 0
    RUSTDOCFLAGS="-D warnings" run_step "lint: rustdoc" nice -n 19 cargo doc --workspace --locked --no-deps --keep-going
}

lint_python_and_shell() {
    if needs "lint: Python" "setup: target/python"; then
        if "$quick"; then
            step "lint: Ruff" "$target/python/bin/ruff" check
            step "lint: Ruff format" "$target/python/bin/ruff" format --check
            step "lint: import-linter" env PYTHONPATH=python "$target/python/bin/lint-imports" --no-cache
        fi
        if "$ci"; then step "lint: mypy" "$target/python/bin/mypy" --cache-dir "$target/mypy"; fi
    fi
    "$ci" || return 0
    if has shellcheck; then
        step "lint: ShellCheck" shellcheck --external-sources --check-sourced --source-path=SCRIPTDIR \
            .ci/* scripts/*.sh scripts/test/rustc.sh tests/clusters/*.sh benches/peers/*.sh examples/slurm/*.sbatch
    else
        skip "lint: ShellCheck" "needs shellcheck"
    fi
}
