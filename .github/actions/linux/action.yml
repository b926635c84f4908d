name: Prepare Linux
description: Installs the programs that the suites, campaigns and releases need.
runs:
  using: composite
  steps:
    - uses: ./.github/actions/toolchains
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes jq umoci valgrind
        # Docker's containerd.io provides runc, and conflicts with that package.
        command -v runc || sudo apt-get install --yes runc
        # Patroni runs from the checkout as an unprivileged user.
        chmod o+x "$HOME"
