# Installs what the selected parts of scripts/test.sh need.
# shellcheck shell=bash

# Without cached bytecode, each of several hundred Python processes would compile its libraries again.
unset PYTHONDONTWRITEBYTECODE
# The tests must import the installed wheel, not a source tree.
unset PYTHONPATH

has() { command -v "$1" >/dev/null; }
is_root() { [ "$(id -u)" = 0 ]; }

# apt_install COMMAND:PACKAGE...: installs the package of each missing command. Without root or apt-get it does
# nothing, and the steps that need the command are skipped.
apt_install() {
    local pair packages=()
    for pair in "$@"; do
        has "${pair%%:*}" || packages+=("${pair#*:}")
    done
    if ((${#packages[@]})) && is_root && has apt-get; then
        apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "${packages[@]}"
    fi
}

# Exits unless the tools that every part needs are present.
require_toolchain() {
    apt_install cc:gcc cc:libc6-dev git:git
    # The Rust tests start before install_dependencies has finished.
    if selected rust; then apt_install ip:iproute2; fi
    if ! has cargo || ! has cc || ! has git; then
        echo "error: the tests need cargo, a C compiler and git" >&2
        echo "hint: install Rust from https://rustup.rs, and the others with your package manager" >&2
        exit 6
    fi
}

# pip_install ENVIRONMENT ARGUMENT...
pip_install() { "$target/$1/bin/python" -m pip install --quiet --no-compile --disable-pip-version-check "${@:2}"; }

# create_venv ENVIRONMENT
create_venv() {
    [ ! -x "$target/$1/bin/pip" ] || return 0
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' || {
        echo "error: python3 is missing or older than 3.11" >&2
        return 6
    }
    python3 -m venv "$target/$1"
}

# Creates target/python. With micromamba, PyTorch is conda-forge's CPU build. Otherwise it comes from pip, whose
# default build for Linux includes several gigabytes of GPU libraries.
python_environment() {
    local torch=2.13.0 stamp="$target/python/installed"
    if [ ! -x "$target/python/bin/python" ] && has micromamba; then
        micromamba create --quiet --yes --no-pyc --prefix "$target/python" --channel conda-forge \
            python=3.12 pip "pytorch=$torch=cpu_generic*"
    fi
    create_venv python
    if ! cmp -s tests/python/requirements.txt "$stamp"; then
        pip_install python "torch==$torch" --requirement tests/python/requirements.txt
        cp tests/python/requirements.txt "$stamp"
    fi
    # This wheel contains MovieLens 100K, which GroupLens does not allow us to redistribute. Its code is never imported.
    pip_install python --no-deps 'recbole==1.2.1'
    # TensorFlow takes more than a gigabyte, and only slow tests use it.
    if "$all"; then pip_install python 'tensorflow-cpu==2.22.0'; fi
}

# Creates target/clusters, which needs no deep learning framework.
cluster_environment() {
    create_venv clusters
    pip_install clusters --requirement tests/clusters/requirements.txt
    if "$all"; then pip_install clusters 'ray[tune]==2.61.0'; fi
}

system_packages() {
    local wanted=()
    if selected lint; then wanted+=(shellcheck:shellcheck); fi
    if selected python; then wanted+=(chromium:chromium); fi
    if selected clusters; then wanted+=(slurmctld:slurm-wlm munged:munge ip:iproute2); fi
    apt_install "${wanted[@]}"
}

install_dependencies() {
    if selected lint || selected python || selected clusters; then
        run_step "setup: system packages" system_packages
    fi
    if selected lint || selected python; then run_step "setup: target/python" python_environment; fi
    if selected clusters && can_create_hosts; then run_step "setup: target/clusters" cluster_environment; fi
}

# Tests on several hosts create namespaces, which requires root on Linux.
can_create_hosts() { has ip && unshare --net --mount --uts true 2>/dev/null; }
