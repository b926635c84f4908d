name: Install the toolchains
description: Installs micromamba, and the languages that the checks use besides Rust.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-go@v6
      with:
        go-version-file: tests/porcupine/go.mod
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version-file: tests/page/package.json
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    # The runner's default compiler does not accept `-std=gnu23`.
    - shell: bash
      run: sudo update-alternatives --install /usr/bin/cc cc /usr/bin/gcc-14 100
