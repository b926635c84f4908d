//! Parses booleans and integers as etcd's flags do.

/// Parses a boolean like `strconv.ParseBool`.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Parses an integer like `strconv.ParseInt` with base 0. Also accepts a whole number in floating
/// point notation, which Helm produces for large values.
pub(crate) fn parse_integer(text: &str, has_octal: bool) -> Option<i128> {
    let text = text.replace('_', "").to_ascii_lowercase();
    let digits = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let magnitude = match digits.split_at_checked(2) {
        Some(("0x", rest)) => u64::from_str_radix(rest, 16).ok()?,
        Some(("0o", rest)) => u64::from_str_radix(rest, 8).ok()?,
        Some(("0b", rest)) => u64::from_str_radix(rest, 2).ok()?,
        // `Display` prints a float without an exponent, and a whole one without a fraction.
        _ if digits.contains(['.', 'e']) => digits.parse::<f64>().ok()?.to_string().parse().ok()?,
        _ => u64::from_str_radix(digits, if has_octal && digits.starts_with('0') { 8 } else { 10 })
            .ok()?,
    };
    Some(if text.starts_with('-') { -i128::from(magnitude) } else { magnitude.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_parsed_as_in_go() {
        for (text, expected) in [
            ("+12", Some(12)),
            ("-1", Some(-1)),
            ("0", Some(0)),
            ("0X1e", Some(30)),
            ("0o17", Some(15)),
            ("017", Some(15)),
            ("0b101", Some(5)),
            ("1_000", Some(1000)),
            ("8.589934592e+09", Some(8 << 30)),
            ("1.5", None),
            ("1e30", None),
            ("09", None),
            ("0x", None),
            ("5GB", None),
            ("\u{20ac}", None),
        ] {
            assert_eq!(parse_integer(text, true), expected, "{text}");
        }
        assert_eq!(parse_integer("017", false), Some(17));
    }
}
