//! Sizes in bytes on the command line.

use std::str::FromStr;

/// Parses a number of bytes, for clap.
pub(crate) fn parse<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "expected a number of bytes, such as 5000000000".to_owned())
}
