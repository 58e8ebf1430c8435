#!/usr/bin/env bash
# Compares Windlass with TensorFlow's ParameterServerStrategy.
#
# Usage: benches/peers/run.sh [--venv DIR] [--python PROGRAM] [trainings|gradients|all] [flags of compare.py]
#
# It installs TensorFlow (1.6 GB) into a virtual environment, by default target/peers/venv.

set -euo pipefail
here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
venv="${CARGO_TARGET_DIR:-$here/../../target}/peers/venv"
python=python3
rest=()
while (($# > 0)); do
    case "$1" in
        --venv | --python)
            (($# > 1)) || { echo "error: $1 requires a value" >&2; exit 2; }
            if [ "$1" = --venv ]; then venv="$2"; else python="$2"; fi
            shift 2
            ;;
        -h | --help) sed -n '2,/^$/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; echo; exec python3 "$here/compare.py" --help ;;
        *) rest+=("$1"); shift ;;
    esac
done
# Check the flags before installing anything.
PYTHONPATH="$here" "$python" -B -c 'import compare; compare.parse()' ${rest[@]+"${rest[@]}"}
if ! cmp -s "$here/tensorflow/requirements.txt" "$venv/installed"; then
    "$python" -c 'import sys; sys.exit(not (3, 10) <= sys.version_info < (3, 14))' || {
        echo "error: TensorFlow requires Python 3.10 to 3.13" >&2
        echo "hint: choose an interpreter with --python" >&2
        exit 6
    }
    "$python" -m venv "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check -r "$here/tensorflow/requirements.txt"
    cp "$here/tensorflow/requirements.txt" "$venv/installed"
fi
exec "$venv/bin/python" "$here/compare.py" ${rest[@]+"${rest[@]}"}
