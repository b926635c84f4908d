# shellcheck shell=bash
# Installs Python packages. tests/common.sh includes this file; scripts with their own traps source it directly.

# make_venv DIR PACKAGE...: creates a virtual environment, unless an earlier call installed the same packages in DIR.
make_venv() {
    local dir="$1"
    shift
    [[ -x "$dir/bin/python" && -f "$dir/installed" && "$(<"$dir/installed")" == "$*" ]] && return
    # `set -e` has no effect if the caller is a condition.
    rm -f "$dir/installed" &&
        python3 -m venv "$dir" &&
        "$dir/bin/pip" install --quiet --disable-pip-version-check "$@" &&
        printf '%s\n' "$*" >"$dir/installed"
}
