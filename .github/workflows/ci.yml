name: CI

on:
  push:
    branches: [main]
  pull_request:
  # release.yml runs this workflow for a tag.
  workflow_call:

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

  mutations:
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          # The first parent of a pull request's merge commit is its base.
          fetch-depth: 2
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - name: Test the mutations of the files that have changed
        run: |
          names="$(.ci/changed-mutations HEAD^)"
          [ -z "$names" ] || WINDLASS_MUTATIONS="$names" scripts/test.sh --all mutations

  wheel:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.11"
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: scripts/wheel.sh
        env:
          # The release workflow publishes the site there.
          WINDLASS_BUILD_MANUAL: https://${{ github.repository_owner }}.github.io/${{ github.event.repository.name }}/
      - name: Train with the installed wheel
        working-directory: ${{ runner.temp }}
        run: |
          python -m venv installed
          installed/bin/pip install "$GITHUB_WORKSPACE"/dist/*.whl
          installed/bin/pip install torch
          source installed/bin/activate
          windlass train --model softmax --epochs 1
          windlass compare --modes sync,async,fedavg --workers 2 -- python "$GITHUB_WORKSPACE/examples/pytorch/train.py"
      - name: Save checkpoints to a local S3 server
        run: WINDLASS_BIN="$RUNNER_TEMP/installed/bin" scripts/test-s3.sh
      - uses: actions/upload-artifact@v7
        with:
          name: dist-${{ matrix.os }}
          path: dist/
          if-no-files-found: error

  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: docker build --tag windlass .
      - run: docker run --rm windlass windlass train --model softmax --epochs 1
