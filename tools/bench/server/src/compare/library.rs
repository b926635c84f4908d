//! Builds and runs `tools/bench/library` with one caller.

use serde_json::{Value, json};

use crate::{
    Result,
    server::{cargo, output_of},
};

/// Kontiki first, then the baseline.
pub(super) const NAMES: [&str; 2] = ["kontiki-typed", "openraft"];

pub(super) fn run(library: &str, seconds: f64) -> Result<Value> {
    eprintln!("building and running tools/bench/library for {library}");
    let line = output_of(
        cargo()
            .args(["run", "--release", "--manifest-path=../library/Cargo.toml", "--"])
            .args(["--threads=1", "--callers=1", "--single", library])
            .arg(format!("--seconds={seconds}")),
    )?;
    parse(&line).ok_or_else(|| format!("invalid result of library-bench: {line}"))
}

fn parse(line: &str) -> Option<Value> {
    let mut columns = line.split_whitespace().map(|it| it.parse::<u64>().ok());
    Some(json!({"commands_per_s": columns.next()??, "errors": columns.next_back()??}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_and_the_errors_are_parsed() {
        let expected = json!({"commands_per_s": 26_429, "errors": 2});
        assert_eq!(parse("  26429  35  80  37.10  3.100  2\n"), Some(expected));
        assert_eq!(parse(""), None);
    }
}
