name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        part: [lint, rust, python, clusters]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # A skipped test fails in CI, and the tests that create namespaces and mounts need a privileged root user.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - name: Install the toolchain
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add rustfmt clippy
          apt-get update -q
          apt-get install -q -y --no-install-recommends python3-venv
      # With micromamba, the test script installs a CPU-only PyTorch, which is several gigabytes smaller.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: scripts/test.sh ${{ matrix.part }}

  wheel:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - run: scripts/wheel.sh
      - name: Train with the installed wheel
        working-directory: ${{ runner.temp }}
        run: |
          python -m venv installed
          installed/bin/pip install "$GITHUB_WORKSPACE"/dist/*.whl
          installed/bin/python -c "import windlass"
          installed/bin/windlass train --model softmax --epochs 1
      - name: Save checkpoints to a local S3 server
        run: WINDLASS_BIN="$RUNNER_TEMP/installed/bin" scripts/test-s3.sh
      - uses: actions/upload-artifact@v5
        with:
          name: dist-${{ matrix.os }}
          path: dist/
          if-no-files-found: error

  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: docker build --tag windlass .
      - run: docker run --rm windlass windlass train --model softmax --epochs 1
