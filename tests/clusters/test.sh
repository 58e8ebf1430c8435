#!/usr/bin/env bash
# Tries the examples for clusters with the programs in target/release:  tests/clusters/test.sh
# With --all it also tries what takes minutes. It installs Debian's packages where it may, and Python's under target/;
# with --install it does no more.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

missing=()
for package in slurm-wlm:slurmctld munge:munged iproute2:ip; do
    command -v "${package#*:}" >/dev/null || missing+=("${package%:*}")
done
if [ "$(id -u)" != 0 ]; then
    echo "error: these tests need root, since their machines are namespaces" >&2
    exit 6
elif ((${#missing[@]})); then
    apt-get update -q && apt-get install -q -y --no-install-recommends "${missing[@]}"
fi

target="$(realpath "${CARGO_TARGET_DIR:-target}")"
export PATH="$target/release:$target/clusters/bin:$PATH"
install() { "$target/clusters/bin/pip" install --quiet --no-compile --disable-pip-version-check "$@"; }
[ -d "$target/clusters" ] || python3 -m venv "$target/clusters"
install --requirement tests/clusters/requirements.txt
[ "${1:-}" != --install ] || exit 0
ruff check examples python tests
ruff format --check examples python tests

# Runs these tests side by side, since most of what they do is wait, and prints what each says in one piece.
on_machines() {
    # shellcheck disable=SC2016
    printf '%s\0' "$@" | xargs -0 -P 3 -I TEST bash -c '
        said="$(timeout 300 tests/clusters/cluster.sh python "$PWD"/tests/clusters/$1 2>&1)" && code=0 || code=1
        printf "\n== %s\n%s\n" "$1" "$said"
        exit "$code"' bash TEST
}
on_machines "slurm.py preemption" on_kubernetes.py "tuning.py optuna"
if [ "${1:-}" = --all ]; then
    install 'ray[tune]==2.61.0'
    on_machines "slurm.py time-limit" "tuning.py ray"
    on_machines on_ray.py
    tests/clusters/cluster.sh python "$PWD/tests/clusters/tuning.py" table
fi
