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
    uses: ./.github/workflows/tier.yml
    with:
      tier: --ci
      parts: '["lint", "rust", "hunt", "python", "newest", "clusters"]'

  wheel:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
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

  release:
    if: github.ref_type == 'tag'
    needs: [test, wheel]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: dist-*
      - name: Attach the wheels to a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes dist-*/*.whl dist-ubuntu-24.04/*.tar.gz

  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: docker build --tag windlass .
      - run: docker run --rm windlass windlass train --model softmax --epochs 1
