# shellcheck shell=bash
# Helpers for scripts that test a local cluster. The caller sets `kontiki` to the binary.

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
