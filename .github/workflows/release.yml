# Publishes the wheels and the manual's site. CONTRIBUTING.md lists what the repository must have set up.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
      - name: Check that the manifest and the changelog have the tag's version
        run: |
          grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -xF "## ${GITHUB_REF_NAME#v}" CHANGELOG.md

  ci:
    needs: version
    uses: ./.github/workflows/ci.yml

  wheels:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      contents: write
      # The package index trusts this workflow's identity, so there is no token to store.
      id-token: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          pattern: dist-*
      - name: Collect the wheels and one source distribution
        run: mkdir dist && cp dist-*/*.whl dist-ubuntu-24.04/*.tar.gz dist
      - uses: pypa/gh-action-pypi-publish@release/v1
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v heading="## ${GITHUB_REF_NAME#v}" '/^## / { found = $0 == heading; next } found' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/*

  site:
    needs: wheels
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    permissions:
      contents: read
      pages: write
      id-token: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.11"
      - run: pip install --requirement scripts/site-requirements.txt && python scripts/build_site.py
      - uses: actions/upload-pages-artifact@v5
        with:
          path: target/site
      - id: deployment
        uses: actions/deploy-pages@v5
