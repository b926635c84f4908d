name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        # Together, these are the suites and campaigns of .ci/run. A job may take six hours.
        steps:
          - suites
          - semver upgrade
          - reproducible
          - fuzz
          - labs_long sim_long
          - sim_server_long
          - sim_groups_long sim_identity_long shard_moves
          - model_long
          - mutants
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # earlier releases are built from the history
      - uses: ./.github/actions/linux
      - run: rustup toolchain install 1.95 --component clippy,rustfmt && rustup default 1.95
      # Several suites mount disks or create namespaces, which requires root.
      - run: |
          read -ra steps <<<"$STEPS"
          git config --global --add safe.directory '*'
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run "${steps[@]}"
        env:
          STEPS: ${{ matrix.steps }}
          KONTIKI_CI_STRICT: "1"
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: failures-${{ strategy.job-index }}
          path: target/failures
