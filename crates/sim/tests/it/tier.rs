//! Scales the number of runs. `.ci/run slow_tests` sets `KONTIKI_SLOW_TESTS` to run them all.

/// Returns `full` in the slow tier, and otherwise an eighth of it.
pub(crate) fn runs(full: u64) -> u64 {
    if is_slow() { full } else { full.div_ceil(8) }
}

pub(crate) fn is_slow() -> bool {
    std::env::var_os("KONTIKI_SLOW_TESTS").is_some()
}
