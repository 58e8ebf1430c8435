# The parts `python`, `newest`, `sweeps`, `pytorch` and `upgrade` of scripts/test.sh.
# shellcheck shell=bash

# install_wheel ENVIRONMENT: packages the programs that are already built, and installs the wheel. Compressing them
# takes half a minute, so environments share the wheel of the same programs.
install_wheel() {
    local built="$scratch/wheels/$WINDLASS_BIN"
    if [ ! -e "$built.done" ]; then
        mkdir -p "$built"
        WINDLASS_BUILD_PREBUILT="$WINDLASS_BIN" "$target/$1/bin/python" -m hatchling build --target wheel --directory "$built"
        : >"$built.done"
    fi
    rm -rf "$target/$1/wheel"
    cp -R "$built" "$target/$1/wheel"
    pip_install "$1" --force-reinstall --no-deps "$target/$1"/wheel/*.whl
}

# run_pytest ENVIRONMENT ARGUMENT...: runs tests, and records their times and those that are skipped. A test that hangs
# fails with the stacks of its threads.
run_pytest() {
    local log="$scratch/pytest.log" code=0 reason timeout_s=900
    if "$all"; then timeout_s=3600; fi
    PATH="$target/$1/bin:$PATH" WINDLASS_TEST_WHEEL="$(echo "$target/$1"/wheel/*.whl)" \
        "$target/$1/bin/python" -P -m pytest --color=no --durations 20 --numprocesses "$parallel_tests" --dist worksteal \
        -o "faulthandler_timeout=$timeout_s" -o faulthandler_exit_on_timeout=true "${@:2}" | tee "$log" || code=$?
    sed -n 's/^SKIPPED //p' "$log" | while IFS= read -r reason; do skip "$1: some tests" "$reason"; done
    sed -nE 's/^([0-9.]+)s (call|setup) +/\1 /p' "$log" | record_test_times
    return "$code"
}

python_tests() {
    local arguments=(python)
    needs "python: pytest" "$programs_step" "setup: target/python" || return 0
    step "build: the wheel" install_wheel python
    needs "python: pytest" "build: the wheel" || return 0
    if "$ci"; then arguments+=(--ci); fi
    if "$all"; then arguments+=(--all -m "not slow"); fi
    "$quick" || arguments+=(-m ci)
    if selected python; then step "python: pytest" run_pytest "${arguments[@]}"; fi
    if selected sweeps; then step "sweeps: pytest" run_pytest python --all -m slow; fi
}

# Without --all, it runs the quick tests that depend most on the versions of Python and PyTorch. The GPU emulator does
# not work with pip's builds of PyTorch.
with_newest() {
    local tests=(tests/python/test_{torch,torch_contract,steps,overlap,unchanged,ddp_modes,rank_loaders,embedding}.py)
    tests+=(tests/python/test_{split_draws,loader_processes,saved_state}.py)
    if "$all"; then tests=(tests/python); fi
    install_wheel newest
    run_pytest newest -m "not gpu" "${tests[@]}" tests/package/test_wheel.py
}

newest_tests() {
    if ! can_install_newest; then
        skip "newest: pytest" "needs python$newest_python or micromamba"
    elif needs "newest: pytest" "$programs_step" "setup: target/newest"; then
        step "newest: pytest" with_newest
    fi
}

# with_pytorch VERSION PYTEST_ARGUMENT...: runs the contract tests and these others. The environment takes several
# gigabytes, so it is removed if they pass. The GPU emulator does not work with these builds.
with_pytorch() {
    local environment="pytorch-$1"
    create_venv "$environment"
    pip_install "$environment" "torch==$1" --requirement tests/requirements.txt
    install_wheel "$environment"
    run_pytest "$environment" --ci -m "not gpu" tests/python/test_{torch_contract,steps,differential,overlap}.py "${@:2}"
    rm -rf "${target:?}/$environment"
}

# The first and last versions are those in python/windlass/torch/_compat.py. The backend requires 2.7.
pytorch_version_tests() {
    local version
    needs "pytorch: all versions" "$programs_step" || return 0
    step "pytorch: 2.4.0" with_pytorch 2.4.0 -k 'not [ddp]'
    for version in 2.7.0 "$newest_pytorch"; do
        step "pytorch: $version" with_pytorch "$version" tests/python/test_{backend,ddp_modes,embedding}.py
    done
}

# upgrade_from COMMIT: installs that release and the current build side by side, and runs study.sh.
upgrade_from() {
    local source="$target/$1/source" environment
    for environment in "$1" upgraded; do
        create_venv "$environment"
        pip_install "$environment" --requirement tests/requirements.txt
    done
    install_wheel upgraded
    mkdir -p "$source"
    git archive "$1" | tar -x -C "$source"
    (
        cd "$source" || exit
        # These are the releases' quickest builds.
        local profile=dev directory=debug
        if [ "$1" = 6527de78 ]; then profile=simulation directory=simulation; fi
        cargo build --locked --profile "$profile" --target-dir target -p windlass -p windlass-python
        WINDLASS_BIN="$source/target/$directory" install_wheel "$1"
    )
    # The script takes the changelog's upgrade step as soon as it runs under the current version.
    sed -E 's/= (run\.share\(.*\))$/= getattr(run, "end_round", list)(\1)/' tests/released/6527de78/study.sh >"$scratch/study.sh"
    # Since 0.3.0, a new run holds out other rows of a CSV file, so only the interrupted one has the older release's model.
    # shellcheck disable=SC2016
    if [ "$1" != 957244ff ]; then
        sed -i.bak 's|python3 ../compare.py study/$second|[ $kind = csv ] \|\| &|' "$scratch/study.sh"
    fi
    bash "$scratch/study.sh" "$target/$1/bin" "$target/upgraded/bin"
}

upgrade_tests() {
    local release
    needs "upgrade: all releases" "$programs_step" || return 0
    for release in 6527de78 f2d4cbfb 50f06f93 957244ff; do step "upgrade: from $release" upgrade_from "$release"; done
}
