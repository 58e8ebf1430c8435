name: Test one tier

on:
  workflow_call:
    inputs:
      tier:
        type: string
        required: true
      parts:
        description: A JSON list with the further arguments of scripts/test.sh for each job
        type: string
        required: true

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(inputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.tier == '--all' && 180 || 90 }}
    # A skipped test fails in CI, and the tests that create namespaces and mounts need a privileged root user.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          # The part `upgrade` builds a released commit.
          fetch-depth: 0
      - name: Install the toolchain
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add rustfmt clippy
          apt-get update -q
          apt-get install -q -y --no-install-recommends python3-venv
          .ci/install-packages
      - if: contains(matrix.part, 'arm')
        run: apt-get install -q -y --no-install-recommends qemu-user libc6-arm64-cross
      # With micromamba, the test script installs a CPU-only PyTorch, which is several gigabytes smaller.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: scripts/test.sh ${{ inputs.tier }} ${{ matrix.part }}
