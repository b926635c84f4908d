# shellcheck shell=bash
# Installs the tools of the checks and the release script, in the versions that are pinned here.

# shellcheck source=tests/venv.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../tests/venv.sh"

# need TOOL...: puts each tool on the PATH. One that is missing is installed in the target directory.
need() {
    local dir tool
    dir="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}/tools")"
    [[ ":$PATH:" == *":$dir/bin:"* ]] || export PATH="$PATH:$dir/bin"
    mkdir -p "$dir/bin"
    for tool; do
        ! command -v "$tool" >/dev/null || continue
        case "$tool" in
        cargo-auditable) from_crates_io "$dir" cargo-auditable@0.7.8 ;;
        cargo-bundle-licenses) from_crates_io "$dir" cargo-bundle-licenses@5.0.0 ;;
        cargo-deb) from_crates_io "$dir" cargo-deb@3.8.0 ;;
        actionlint) from_conda_forge "$dir" "$tool" actionlint=1.7.12 ;;
        cargo-deny) from_conda_forge "$dir" "$tool" cargo-deny=0.19.0 ;;
        helm) from_conda_forge "$dir" "$tool" kubernetes-helm ;;
        shellcheck) from_conda_forge "$dir" "$tool" shellcheck=0.11.0 ;;
        syft) from_conda_forge "$dir" "$tool" syft=1.44.0 ;;
        cargo-zigbuild)
            make_venv "$dir/zig" cargo-zigbuild==0.25.1 ziglang==0.17.1
            ln -sf "$dir/zig/bin/cargo-zigbuild" "$dir"/zig/lib/python*/site-packages/ziglang/zig "$dir/bin"
            ;;
        *)
            echo "$tool is not installed; install it with the system's package manager" >&2
            return 1
            ;;
        esac
    done
}

from_crates_io() { cargo install --locked --quiet --root "$1" "$2"; }

# from_conda_forge DIR PROGRAM PACKAGE
from_conda_forge() {
    command -v micromamba >/dev/null || { echo "install $2 or micromamba" >&2; return 1; }
    micromamba create --yes --quiet --prefix "$1/conda/$2" --channel conda-forge "$3"
    ln -sf "$1/conda/$2/bin/$2" "$1/bin"
}
