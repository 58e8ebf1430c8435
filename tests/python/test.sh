#!/usr/bin/env bash
# Tries the package for Python, with the programs and the module in target/release: tests/python/test.sh
# With --all every program of docs/python.md runs in every mode; with --install only what is needed is installed, under
# target/. PyTorch for processors alone comes from conda-forge, since that of PyPI has gigabytes for graphics cards; without
# micromamba only numpy is tried. The dashboard is tried where chromium is installed, too.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

target="$(realpath "${CARGO_TARGET_DIR:-target}")"
export PATH="$target/python/bin:$target/release:$PATH" PYTHONPATH="$PWD/python"
install() { "$target/python/bin/pip" install --quiet --no-compile --disable-pip-version-check "$@"; }
if command -v micromamba >/dev/null; then
    libraries=(numpy torch keras)
    if ! cmp -s tests/python/requirements.txt "$target/python/installed"; then
        [ -x "$target/python/bin/python" ] || micromamba create --quiet --yes --prefix "$target/python" --channel conda-forge \
            python=3.12 pip 'pytorch=2.13.0=cpu_generic*' torchvision
        install --requirement tests/python/requirements.txt
        cp tests/python/requirements.txt "$target/python/installed"
    fi
else
    libraries=(numpy)
    [ -x "$target/python/bin/python" ] || python3 -m venv "$target/python"
    install numpy==2.4.6 safetensors==0.8.0
fi
[ "${1:-}" != --install ] || exit 0

ln -sf "$target/release/lib_windlass.so" python/windlass/_windlass.abi3.so
runs="$(mktemp -d "${TMPDIR:-/tmp}/windlass-models.XXXXXX")"
trap 'rm -rf "$runs"' EXIT
for model in 2nn cnn; do
    windlass train --quiet --model "$model" --passes 0.03 --run-dir "$runs/$model" >/dev/null
    python tests/python/model_file.py "$runs/$model" "${libraries[@]}"
done
tests=(test_scripts.py)
if ((${#libraries[@]} > 1)); then
    ruff check python tests/python benches/peers/ddp.py benches/peers/links.py
    ruff format --check --quiet python tests/python benches/peers/ddp.py benches/peers/links.py
    mypy python/windlass
    tests+=(test_torch.py)
    ! command -v chromium >/dev/null || tests+=(test_dashboard.py)
    if [ "${1:-}" = --all ]; then
        tests+=("programs.py PyTorch alone sync async ssp softsync" "programs.py Keras alone sync async ssp"
            "programs.py JAX alone sync async ssp" "programs.py Federated alone fedavg fedbuff fedasync")
    else
        tests+=("programs.py PyTorch sync" "programs.py Keras async" "programs.py JAX ssp" "programs.py Federated fedavg")
    fi
fi
# Side by side, since much of what they do is wait. Each prints what it says in one piece.
# shellcheck disable=SC2016
printf '%s\0' "${tests[@]}" | xargs -0 -P 3 -I TEST bash -c '
    said="$(python tests/python/$1 2>&1)" && code=0 || code=1
    printf "\n== %s\n%s\n" "$1" "$said"
    exit "$code"' bash TEST
