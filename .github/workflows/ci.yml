name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/toolchains
      - run: rustup toolchain install 1.100 --component clippy,rustfmt && rustup default 1.100
      - run: .ci/run default doc dependencies workflows
        env:
          KONTIKI_CI_STRICT: "1"
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: failures
          path: target/failures

  library:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      # Golden files have LF line endings, and the licenses are symbolic links.
      - run: git config --global core.autocrlf false && git config --global core.symlinks true
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 && rustup default 1.100
      - run: |
          library=(--locked -p kontiki -p kontiki-raft -p kontiki-disk -p kontiki-log -p kontiki-tls
            --features "kontiki/serde,kontiki/testing,kontiki/tls")
          cargo test "${library[@]}"
          cargo test "${library[@]}" --test long --test clusters
