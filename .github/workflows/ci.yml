# All checks are in .ci/run; this file only prepares a machine for it.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["vaylix-*"]
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: .ci/run ${{ matrix.arguments }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        # A change gets the usual checks. A tag, the weekly run and a manual one get both halves of all.
        arguments: >-
          ${{ fromJSON((github.event_name == 'pull_request' || github.event_name == 'push' && github.ref_type == 'branch')
          && '[""]' || '["--full 1", "--full 2"]') }}
    steps:
      - uses: actions/checkout@v6
        with:
          # The compatibility tests run earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # The last one is `python3`.
          python-version: |
            3.15
            3.14
            3.13
            3.12
            3.11
      # .ci/run takes Valkey, CockroachDB and other programs from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-go@v6
        if: matrix.arguments != ''
        with:
          go-version: "1.26"
          cache: false
      # As root: the script installs programs, and the power-cut and image tests mount file systems.
      # Some tests give up root's capabilities, and must still reach the checkout below this home.
      - run: |
          chmod o+x "$HOME"
          sudo git config --system --add safe.directory '*'
          sudo env "PATH=$PATH" bash .ci/run ${{ matrix.arguments }}
