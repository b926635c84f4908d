# Builds and tests the artifacts of a tag, and attaches them to a draft release.
# docs/internals/releasing.md has the remaining steps.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - {arch: x86_64, os: ubuntu-24.04}
          - {arch: aarch64, os: ubuntu-24.04-arm}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/linux
      - run: rustup toolchain install 1.100 && rustup default 1.100
      - name: Build
        run: |
          grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml || { echo "the tag is not the version"; exit 1; }
          if grep -i '^## .*unreleased' CHANGELOG.md; then exit 1; fi
          export KONTIKI_SOURCE_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          export KONTIKI_IMAGE_REPOSITORY="ghcr.io/${GITHUB_REPOSITORY,,}"
          packaging/release "$RUNNER_TEMP/release"
      - name: Test
        run: |
          sudo env "PATH=$PATH" "KONTIKI_CI_SKIPS=$RUNNER_TEMP/skips" packaging/tests/artifacts "$RUNNER_TEMP/release"
          [[ ! -s "$RUNNER_TEMP/skips" ]] || { echo "an artifact was not tested"; exit 1; }
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.arch }}
          path: ${{ runner.temp }}/release

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      # For the attestation.
      id-token: write
      attestations: write
      artifact-metadata: write
    steps:
      - uses: actions/download-artifact@v8
      - name: Merge the architectures
        # The chart and the crates do not depend on the architecture.
        run: |
          mv aarch64/*-linux-* aarch64/*.deb x86_64
          cd x86_64
          rm SHA256SUMS
          sha256sum -- * >../SHA256SUMS
      - name: Attest the provenance of every file
        uses: actions/attest@v4
        with:
          subject-checksums: SHA256SUMS
      - name: Create a draft release
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." x86_64/* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
