name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        shell: bash
        run: |
          steps="$(.ci/run --list suites campaigns | jq --raw-input . | jq --slurp --compact-output .)"
          echo "steps=$steps" >>"$GITHUB_OUTPUT"

  # Each step has a machine of its own, so it neither hides another step nor fills its disk.
  check:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # earlier releases are built from the history
      - uses: ./.github/actions/linux
      - run: rustup toolchain install 1.100 --component clippy,rustfmt && rustup default 1.100
      # Several suites mount disks or create namespaces, which requires root.
      - run: |
          git config --global --add safe.directory '*'
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run "$STEP"
        env:
          STEP: ${{ matrix.step }}
          KONTIKI_CI_STRICT: "1"
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: failures-${{ matrix.step }}
          path: target/failures
