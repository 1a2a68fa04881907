name: Nightly

on:
  schedule:
    - cron: '17 2 * * *'
  # Before a release.
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - id: list
        shell: bash
        run: cargo xtask ci --nightly --list | jq -Rrn '"steps=\([inputs])"' >> "$GITHUB_OUTPUT"

  step:
    name: ${{ matrix.step }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: taiki-e/install-action@nextest
      # Installs the other servers, and the oldest Rust that we support.
      - uses: mamba-org/setup-micromamba@v2
      - run: cargo xtask ci --only "$STEP"
        env:
          STEP: ${{ matrix.step }}
