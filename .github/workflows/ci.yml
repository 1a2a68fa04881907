name: CI

on:
  push:
    branches: [main]
  pull_request:
  # Before a release.
  workflow_dispatch:
  schedule:
    - cron: '17 4 * * MON'

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # The compile-fail tests compare this version's messages word for word.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  ci:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      # Slow steps run only if their files differ from this commit.
      CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@nextest
      # Installs the Kubernetes API server, and the oldest Rust that we support.
      - uses: mamba-org/setup-micromamba@v2
      - if: github.event_name != 'workflow_dispatch'
        run: cargo xtask ci
      - if: github.event_name == 'workflow_dispatch'
        run: cargo xtask ci --thorough

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@nextest
      - run: brew install redis postgresql@17
      # Homebrew does not put a versioned formula on the PATH.
      - run: echo "$(brew --prefix postgresql@17)/bin" >> "$GITHUB_PATH"
      - run: cargo xtask test

  # The test harness needs Unix, so this only checks that the library and the CLI compile.
  windows:
    if: github.event_name != 'schedule'
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install $env:RUSTUP_TOOLCHAIN --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo check --locked --package lock-runtime --package lock-cli

  # Users get the newest dependencies, and the Redis connection relies on more than the `redis` crate promises.
  weekly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny,cargo-nextest
      - run: cargo xtask ci --only 'install lines'
      - run: cargo update
      - run: cargo xtask ci --only test
      - run: cargo xtask ci --only 'other suites'
      - if: ${{ !cancelled() }}
        run: |
          cargo deny check
          cd lock-etcd && cargo update && cargo deny check
