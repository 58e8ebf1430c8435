# The `python` part of scripts/test.sh.
# shellcheck shell=bash

# install_wheel ENVIRONMENT: packages the programs that are already built, and installs the wheel.
install_wheel() {
    rm -rf "$target/$1/wheel"
    WINDLASS_BUILD_PREBUILT="$WINDLASS_BIN" \
        "$target/$1/bin/python" -m hatchling build --target wheel --directory "$target/$1/wheel"
    pip_install "$1" --force-reinstall --no-deps "$target/$1"/wheel/*.whl
}

# run_pytest ENVIRONMENT ARGUMENT...: runs tests, and records their times and those that are skipped.
run_pytest() {
    local log="$scratch/pytest.log" code=0 reason
    PATH="$target/$1/bin:$PATH" WINDLASS_TEST_WHEEL="$(echo "$target/$1"/wheel/*.whl)" \
        "$target/$1/bin/python" -P -m pytest --color=no --durations 20 --numprocesses "$parallel_tests" --dist worksteal \
        "${@:2}" | tee "$log" || code=$?
    sed -n 's/^SKIPPED //p' "$log" | while IFS= read -r reason; do skip "$1: some tests" "$reason"; done
    sed -nE 's/^([0-9.]+)s (call|setup) +/\1 /p' "$log" | record_test_times
    return "$code"
}

python_tests() {
    local arguments=(python)
    needs "python: pytest" "$programs_step" "setup: target/python" || return 0
    step "python: build and install the wheel" install_wheel python
    needs "python: pytest" "python: build and install the wheel" || return 0
    if "$ci"; then arguments+=(--ci); fi
    if "$all"; then arguments+=(--all); fi
    "$quick" || arguments+=(-m ci)
    step "python: pytest" run_pytest "${arguments[@]}"
}
