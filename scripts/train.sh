#!/usr/bin/env bash
# Builds Windlass and runs `windlass train` with the given flags, for example: scripts/train.sh --model cnn --epochs 8
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/build.sh"
exec "$target/release/windlass" train "$@"
