# shellcheck shell=bash
# Helpers for scripts that test a local cluster. The caller sets `kontiki` to the binary.

# shellcheck source=tests/skip.sh
source "$(dirname "${BASH_SOURCE[0]}")/skip.sh"
# shellcheck source=tests/venv.sh
source "$(dirname "${BASH_SOURCE[0]}")/venv.sh"

readonly port="${KONTIKI_CI_PORT:-23790}"
scratch="$(mktemp -d)"
children=()

stop_children() {
    local pid
    for pid in "${children[@]}"; do kill "$pid" 2>/dev/null || true; done
    for pid in "${children[@]}"; do wait "$pid" 2>/dev/null || true; done
    children=()
}

clean_up() {
    stop_children
    rm -rf "$scratch"
}
trap clean_up EXIT

say() { printf '%s\n' "$*"; }
fail() { say "FAILED: $*" >&2; exit 1; }

# until_true SECONDS COMMAND...: retries the command until it succeeds.
until_true() {
    local end=$((SECONDS + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || fail "not in time: $*"
        sleep 0.1
    done
}

endpoint() { printf '127.0.0.1:%s' "$((port + 10 * ($1 - 1)))"; }

all_endpoints() { printf '%s,%s,%s' "$(endpoint 1)" "$(endpoint 2)" "$(endpoint 3)"; }

start_cluster() {
    mkdir -p "$scratch/cluster"
    : >"$scratch/dev.txt" # a previous cluster's "ready" must not count
    "$kontiki" dev --nodes 3 --data-dir "$scratch/cluster" --base-port "$port" "$@" \
        >"$scratch/dev.txt" 2>&1 </dev/null &
    children+=("$!")
    until_true 20 grep -q "^ready;" "$scratch/dev.txt"
}

# Prints the endpoint of the leader. The fifth field of `status` marks it, as in etcdctl.
leader() {
    "$kontiki" status --endpoints "$1" -w simple 2>/dev/null |
        awk -F', ' '$5 == "true" { print $1 }' | head -n 1
}

# Checks that a release binary is small, and that a panic still names its file, line and functions.
check_binary() {
    local bytes
    bytes="$(stat --format %s "$1")"
    say "the binary has $bytes bytes"
    ((bytes < 50000000)) || fail "the binary exceeds 50 MB"
    # No thread can have a stack of this size, so starting the logging thread panics.
    (
        ulimit -c 0
        RUST_MIN_STACK=$((1 << 60)) RUST_BACKTRACE=1 timeout 20 "$1" serve --data-dir "$scratch/panic" || true
    ) >"$scratch/panic.txt" 2>&1
    grep -q 'panicked at .*\.rs:[0-9]' "$scratch/panic.txt" || fail "a panic names no file and line"
    grep -q ' kontiki::' "$scratch/panic.txt" || fail "a backtrace names no function"
}

# check_server_argument ARGUMENT...: the first must be a program. The usage is the script's header.
check_server_argument() {
    if [[ $# == 0 || " $* " == *" --help "* ]]; then
        sed -n '2,/^set/s/^# \?//p' "$0" >&2
        exit 2
    fi
    [[ -f "$1" && -x "$1" ]] || fail "$1 is not an executable file; pass the path of the server's binary"
}

# need_namespaces PROGRAM...: reports a skip unless namespaces can be created, and these programs exist.
need_namespaces() {
    local program
    for program in unshare ip "$@"; do
        command -v "$program" >/dev/null || { skip "$program is not installed"; return 1; }
    done
    unshare --net --pid --mount-proc --kill-child true 2>/dev/null && return
    skip "creating namespaces requires root"
    return 1
}

# summarize_suite SUITE RESULTS LOGS: RESULTS has lines of the form `PASS SUITE TEST`, and LOGS is the
# output of Go's tests. An empty suite is a failure, unless ONLY has selected the tests.
summarize_suite() {
    local passed count skipped
    passed="$(grep -c "^PASS $1 " "$2" || true)" count="$(grep -c " $1 " "$2" || true)"
    skipped="$({ grep -rah '^ \+--- SKIP' "$3" || true; } | wc -l)"
    say "$1: $passed of $count passed; $skipped subtests skipped themselves"
    ((count > 0)) || [[ -n "${ONLY:-}" ]] || echo "FAIL $1 has no tests" >>"$2"
}

# summarize FILE: counts the lines that start with PASS and FAIL. Running no test is a failure.
summarize() {
    local passed failed
    passed="$(grep -c ^PASS "$1" || true)" failed="$(grep -c ^FAIL "$1" || true)"
    say "$passed passed, $failed failed"
    ((passed > 0 && failed == 0))
}
