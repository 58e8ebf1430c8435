# The `rust` part of scripts/test.sh, and the build that the other parts share.
# shellcheck shell=bash

# Turning off link-time optimization makes the build five times as fast.
export CARGO_PROFILE_RELEASE_LTO=off

# Every release build selects the same packages. Another selection would enable other features of the dependencies,
# and cargo would rebuild most of them.
release=(--config tests/process/lines.toml --release --locked)
products=(-p windlass-study -p windlass-transport -p windlass-process -p windlass-ps -p windlass-models -p windlass-worker -p windlass
    -p windlass-python)
everything=("${release[@]}" "${products[@]}" -p windlass-process-tests -p windlass-released)

# These test binaries of tests/process run alone, because they measure waiting times, push order or buffer reuse.
timing_binaries=(allocation emulation memory staleness)
# The others run three at a time, and these start first because they take longest.
long_binaries=(elastic survive left_out replicas overlap federated codecs compare breaks)
# These have ignored tests that need root.
privileged_binaries=(disks hosts)

seeds=0..2000
if "$all"; then
    seeds=0..300000
    # See tests/src/seeds.rs and tests/process/src/schedule.rs.
    export WINDLASS_SEED_TIMES=10 WINDLASS_TORTURE=20
fi

build_programs() { cargo build "${everything[@]}" --lib --bins --examples; }

# Runs at the lowest priority, on the CPU time that the other tests leave while they wait.
simulation_tests() {
    local simulation=(--profile simulation --locked -p windlass-common -p windlass-checkpoint -p windlass-ps-core
        -p windlass-worker-core -p windlass-report -p windlass-tests)
    # The mutation test builds the cores a second time. That the patches still apply is always checked.
    # A thousand simulated workers take a minute per mode.
    local filter=(--skip every_broken_rule_is_noticed --skip a_thousand_workers_take)
    if "$all"; then filter=(); fi
    run_step "rust: cores and simulated clusters" \
        nice -n 19 cargo test "${simulation[@]}" --no-fail-fast -- ${filter[@]+"${filter[@]}"}
    run_step "rust: hunt --seeds $seeds" nice -n 19 "$target/simulation/hunt" --seeds "$seeds"
}

rust_tests() {
    needs "rust: unit, integration and process tests" "build: programs" || return 0
    step "rust: unit tests" cargo test "${everything[@]}" --no-fail-fast --lib --bins
    step "rust: integration tests" cargo test "${release[@]}" "${products[@]}" --no-fail-fast --test '*'
    step "rust: doctests" cargo test "${everything[@]}" --no-fail-fast --doc
    step "rust: process tests" process_tests
}

process_tests() {
    local file name binaries=()
    # An item is a binary's name, followed by any arguments for cargo.
    if unshare --mount sh -c 'mount -t tmpfs none /tmp' 2>/dev/null; then
        binaries+=("disks -- --include-ignored")
    else
        binaries+=(disks)
        skip "rust: process test of a full disk" "needs root on Linux"
    fi
    binaries+=("${long_binaries[@]}")
    if can_create_hosts; then
        binaries+=("hosts -- --include-ignored")
    else
        skip "rust: process tests on several hosts" "needs root on Linux, and iproute2"
    fi
    for file in tests/{process,released}/tests/{*.rs,*/main.rs}; do
        [ -e "$file" ] || continue
        name="${file#tests/*/tests/}"
        name="${name%%[./]*}"
        # This sweeps over random schedules of the faults that the other binaries test one by one.
        if [ "$name" = torture ] && ! "$all"; then continue; fi
        [[ " ${timing_binaries[*]} ${long_binaries[*]} ${privileged_binaries[*]} " == *" $name "* ]] || binaries+=("$name")
    done
    # shellcheck disable=SC2016 # The inner shell splits the item, which is its last argument, into words.
    in_parallel "rust: process test" "$BASH" -c 'exec cargo test "${@:1:$#-1}" --test ${!#}' bash "${everything[@]}" \
        -- "${binaries[@]}"
}

timing_tests() {
    needs "rust: process tests that measure time" "build: programs" || return 0
    step "rust: process tests that measure time" \
        cargo test "${everything[@]}" --no-fail-fast "${timing_binaries[@]/#/--test=}"
}
