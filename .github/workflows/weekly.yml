name: All tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/tier.yml
    with:
      tier: --all
      parts: '["lint mutations", "rust", "hunt", "python", "sweeps", "clusters", "s3 upgrade", "pytorch", "macos arm"]'
