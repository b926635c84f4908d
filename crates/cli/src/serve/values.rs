//! Parses each type of setting as Go does, for flags, variables and YAML alike.
//!
//! A value is rewritten to the one spelling that clap accepts. Anything that Go would reject is left
//! unchanged, so that clap reports it.

use std::time::Duration;

use clap::Arg;

use crate::{
    duration,
    go_literal::{parse_bool, parse_integer},
};

/// The settings for which zero selects the default.
const ZERO_IS_DEFAULT: [&str; 7] = [
    "auth-token-ttl",
    "max-concurrent-streams",
    "max-request-bytes",
    "max-txn-ops",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// The upper bound of `--max-request-bytes`. etcd has none.
const REQUEST_BYTES_MAX: i128 = 32 << 20;

const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Where a value was written.
#[derive(Clone, Copy, Debug)]
pub(super) struct Syntax {
    /// YAML has more booleans, and counts durations in nanoseconds.
    pub(super) is_yaml: bool,
    /// Whether a leading zero denotes an octal number.
    pub(super) has_octal: bool,
}

/// A value in canonical form.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parsed {
    /// The value selects the default.
    Default,
    Value(String),
    /// The value was out of range, and was replaced by this one.
    Adjusted(String),
}

fn parse_yaml_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "y" | "yes" | "on" => Some(true),
        "n" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// etcd treats a negative duration like zero.
fn parse_duration(text: &str, syntax: Syntax) -> Option<Duration> {
    if let Some(nanos) = parse_integer(text, syntax.has_octal).filter(|_| syntax.is_yaml) {
        return Some(Duration::from_nanos(nanos.try_into().unwrap_or_default()));
    }
    match text.strip_prefix('-') {
        Some(magnitude) => duration::parse(magnitude).ok().map(|_| Duration::ZERO),
        None => duration::parse(text).ok(),
    }
}

/// Interprets `text` according to the type of `flag`.
pub(super) fn parse(flag: &Arg, text: &str, syntax: Syntax) -> Parsed {
    let name = flag.get_long().unwrap_or_default();
    // An empty token is a token: it determines the cluster ID. An empty boolean is an error, because
    // it may be a security flag whose shell variable was not set.
    if text.is_empty() && name != "initial-cluster-token" && !flag.is_require_equals_set() {
        return Parsed::Default;
    }
    let is_default = |is_zero: bool| is_zero && ZERO_IS_DEFAULT.contains(&name);
    let canonical =
        match flag.get_value_names().and_then(<[_]>::first).map(clap::builder::Str::as_str) {
            _ if flag.is_require_equals_set() => {
                let from_yaml = parse_yaml_bool(text).filter(|_| syntax.is_yaml);
                parse_bool(text).or(from_yaml).map(|value| value.to_string())
            }
            Some("BYTES" | "COST" | "COUNT" | "MS" | "SECONDS") => {
                match (name, parse_integer(text, syntax.has_octal)) {
                    (_, Some(number)) if is_default(number == 0) => return Parsed::Default,
                    ("bcrypt-cost", Some(0..4 | 32..)) => return Parsed::Adjusted("10".to_owned()),
                    ("max-learners", Some(..0)) => return Parsed::Adjusted("0".to_owned()),
                    ("max-request-bytes", Some(bytes)) if REQUEST_BYTES_MAX < bytes => {
                        return Parsed::Adjusted(REQUEST_BYTES_MAX.to_string());
                    }
                    (_, number) => number.map(|number| number.to_string()),
                }
            }
            Some("DURATION") => match parse_duration(text, syntax) {
                Some(time) if is_default(time.is_zero()) => return Parsed::Default,
                Some(time)
                    if name == "watch-progress-notify-interval" && time < PROGRESS_INTERVAL_MIN =>
                {
                    return Parsed::Adjusted(format!("{PROGRESS_INTERVAL_MIN:?}"));
                }
                time => time.map(|time| format!("{time:?}")),
            },
            Some("LEVEL" | "FORMAT") => Some(text.to_ascii_lowercase()),
            _ => None,
        };
    Parsed::Value(canonical.unwrap_or_else(|| text.to_owned()))
}
