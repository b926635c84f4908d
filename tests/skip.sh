# shellcheck shell=bash
# Reports checks that cannot run, so that `.ci/run` does not record them as passed.

# skip REASON: the caller continues or returns, as appropriate.
skip() {
    printf 'SKIPPED: %s\n' "$*"
    [[ -z "${KONTIKI_CI_SKIPS:-}" ]] || printf '%s\n' "$*" >>"$KONTIKI_CI_SKIPS"
}
