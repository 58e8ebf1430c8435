# The `python` part of scripts/test.sh.
# shellcheck shell=bash

# install_wheel ENVIRONMENT: packages the programs that are already built, and installs the wheel. That wheel is for
# tests only: it is not fully optimized and has no object stores.
install_wheel() {
    rm -rf "$target/$1/wheel"
    WINDLASS_BUILD_PREBUILT="$target/release" \
        "$target/$1/bin/python" -m hatchling build --target wheel --directory "$target/$1/wheel"
    pip_install "$1" --force-reinstall --no-deps "$target/$1"/wheel/*.whl
}

# run_pytest DIRECTORY [ARGUMENT...]: runs the tests in that directory, and records those that it skips.
run_pytest() {
    local log="$scratch/pytest.log" code=0 reason
    PATH="$target/python/bin:$PATH" WINDLASS_TEST_WHEEL="$(echo "$target"/python/wheel/*.whl)" \
        "$target/python/bin/pytest" --color=no -ra --numprocesses 3 --dist worksteal "$@" | tee "$log" || code=$?
    sed -n 's/^SKIPPED //p' "$log" | while IFS= read -r reason; do skip "python: part of $1" "$reason"; done
    return "$code"
}

python_tests() {
    local directory
    needs "python: all tests" "build: programs" "setup: target/python" || return 0
    step "python: build and install the wheel" install_wheel python
    needs "python: all tests" "python: build and install the wheel" || return 0
    if "$all"; then
        step "python: tests/python" run_pytest tests/python --all
    else
        step "python: tests/python" run_pytest tests/python
    fi
    for directory in tests/package tests/scripts tests/docs; do
        step "python: $directory" run_pytest "$directory"
    done
}
