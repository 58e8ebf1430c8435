#!/usr/bin/env bash
# Checks and tests everything once: scripts/test.sh. With --all it goes through the mutations and many more seeds, schedules
# of faults and clusters, which takes hours. It installs what is missing where it may; what it has to skip is named at the end.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

all=false
case "$*" in
    "") ;;
    --all) all=true ;;
    *) echo "error: usage: scripts/test.sh [--all]" >&2; exit 2 ;;
esac

say() { printf '\n== %s (%s s)\n' "$*" "$SECONDS"; }

install() {
    if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        apt-get update -q && apt-get install -q -y --no-install-recommends "$@"
    else
        echo "error: please install: $*" >&2
        exit 6
    fi
}

command -v cargo >/dev/null || { echo "error: Rust is missing: see https://rustup.rs" >&2; exit 6; }
command -v cc >/dev/null || install gcc libc6-dev
command -v git >/dev/null || install git
for part in fmt clippy; do
    cargo "$part" --version >/dev/null 2>&1 || { echo "error: run rustup component add rustfmt clippy" >&2; exit 6; }
done

seeds=0..10000
# Mutations test the tests, and build the cores once more.
filter=(--skip every_broken_rule_is_noticed)
skipped=()
# Tests over several hosts make network namespaces.
[ "$(id -u)" != 0 ] || command -v ip >/dev/null || install iproute2
has_hosts=true
unshare --net true 2>/dev/null || { has_hosts=false; skipped+=("tests over several hosts (hosts), which need root"); }
if "$all"; then
    seeds=0..300000
    filter=()
    # The ranges are those of tests/src/seeds.rs and tests/process/src/schedule.rs.
    export WINDLASS_SEED_TIMES=10 WINDLASS_TORTURE=20
    command -v python3 >/dev/null || skipped+=("checkpoints on S3, which need python3")
fi

# What is optimised is always built for these packages: for others, dependencies would have other features, and with
# them most would be built again.
shells=(-p windlass-transport -p windlass-process -p windlass-ps -p windlass-models -p windlass-worker -p windlass -p windlass-python)
release=(--config tests/process/lines.toml --release --locked)
optimised=("${release[@]}" "${shells[@]}" -p windlass-process-tests -p windlass-released)

# Without link-time optimisation it takes a fifth of the time to build.
export CARGO_PROFILE_RELEASE_LTO=off

# Else each of some hundred Python processes would compile its libraries anew.
unset PYTHONDONTWRITEBYTECODE

# What test programs say until they are done.
said="$(mktemp -d "${TMPDIR:-/tmp}/windlass-test.XXXXXX")"
clean_up() {
    for job in $(jobs -p); do kill -- "-$job" 2>/dev/null || true; done
    rm -rf "$said"
}
trap clean_up EXIT
trap 'exit 130' INT TERM HUP

# Runs these test programs three at a time, since most of what they do is wait, and prints what each says in one piece.
side_by_side() {
    # shellcheck disable=SC2016
    printf '%s\0' "$@" | xargs -0 -P 3 -I NAME bash -c '
        said="$1/$2"
        shift 2
        "$@" >"$said" 2>&1 && code=0 || code=1
        cat "$said"
        exit "$code"' bash "$said" NAME cargo test "${optimised[@]}" --test NAME || {
        echo "error: not all of these tests passed: $*" >&2
        exit 101
    }
}
# Of those with real processes, these measure how long workers wait, in which turn they push, or which buffers are free
# when they need one.
alone=(allocation emulation memory staleness)
# The longest first.
together=(elastic survive disks left_out torture replicas overlap federated codecs compare breaks)
for file in tests/process/tests/*.rs; do
    name="$(basename "$file" .rs)"
    [ "$name" != hosts ] || "$has_hosts" || continue
    [[ " ${together[*]} ${alone[*]} " == *" $name "* ]] || together+=("$name")
done

# Runs a function in the background, in a process group that ends with this script. `await` prints what it has said.
declare -A job_of
background() {
    set -m
    "$1" </dev/null >"$said/$1" 2>&1 &
    set +m
    job_of[$1]=$!
}
await() {
    wait "${job_of[$1]}" && code=0 || code=$?
    cat "$said/$1"
    return "$code"
}

# They come over the network while the processor is busy with Rust.
packages() {
    command -v python3 >/dev/null || return 0
    tests/python/test.sh --install
    [ "$(id -u)" = 0 ] || return 0
    tests/clusters/test.sh --install
    command -v chromium >/dev/null || install chromium
}

# It takes the processor time that tests with real processes leave while they wait.
simulation() {
    renice 19 "$BASHPID" >/dev/null
    cargo test --profile simulation --locked -p windlass-common -p windlass-checkpoint -p windlass-ps-core \
        -p windlass-worker-core -p windlass-report -p windlass-tests -- "${filter[@]}"
    "${CARGO_TARGET_DIR:-target}/simulation/hunt" --seeds "$seeds"
}

mkdir -p "${CARGO_TARGET_DIR:-target}"
background packages
say "formatting"
cargo fmt --all --check
background simulation
say "programs, examples and the module for Python, optimised"
cargo build "${optimised[@]}" --lib --bins --examples
say "lints"
# The optimised profile throughout, so that what others wrote is built once.
cargo clippy --release --locked --workspace --all-targets -- -D warnings
say "documentation"
RUSTDOCFLAGS="-D warnings" cargo doc --release --locked --workspace --no-deps
say "transport, servers, workers and command line"
cargo test "${optimised[@]}" --lib --bins
cargo test "${release[@]}" "${shells[@]}" --test '*'
cargo test "${optimised[@]}" --doc
say "real processes, three tests at a time"
side_by_side "${together[@]}"
say "packages for Python, Slurm and the browser"
await packages
if command -v python3 >/dev/null; then
    say "Python: scripts, models in other libraries, and the dashboard"
    tests/python/test.sh "$@"
    command -v micromamba >/dev/null || skipped+=("PyTorch, Keras, JAX and the dashboard, which need micromamba")
    command -v chromium >/dev/null || skipped+=("the dashboard, which needs chromium")
else
    skipped+=("scripts and models in Python, which need python3")
fi
if [ "$(id -u)" = 0 ] && command -v python3 >/dev/null; then
    say "examples for Slurm, Kubernetes and tuning"
    tests/clusters/test.sh "$@"
else
    skipped+=("examples for clusters, which need root and python3")
fi
say "real processes whose waiting is measured"
cargo test "${optimised[@]}" "${alone[@]/#/--test=}"
say "cores, and simulated clusters with faults: seeds $seeds"
await simulation
if "$all" && command -v python3 >/dev/null; then
    say "checkpoints on S3"
    scripts/test-s3.sh
fi
if ((${#skipped[@]})); then
    say "passed, but skipped: $(printf '%s; ' "${skipped[@]}")"
    # A test that CI skips would never be run.
    [ -z "${CI:-}" ] || exit 1
else
    say "all passed"
fi
