//! Parses Go's booleans, integers and strings, as etcd's tools do.

use std::ops::Range;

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

/// Parses the string literal at the start of `text` like `strconv.Unquote`. Returns its bytes and
/// the text after it.
pub(crate) fn parse_string(text: &str) -> Result<(Vec<u8>, &str), String> {
    if let Some(raw) = text.strip_prefix('`') {
        let (content, rest) = raw.split_once('`').ok_or(UNTERMINATED)?;
        return Ok((content.into(), rest));
    }
    let mut rest = text.strip_prefix('"').ok_or("expected a quote")?;
    let mut bytes = Vec::new();
    loop {
        let (plain, special) = rest.split_at(rest.find(['"', '\\']).ok_or(UNTERMINATED)?);
        bytes.extend_from_slice(plain.as_bytes());
        let Some(escape) = special.strip_prefix('\\') else { return Ok((bytes, &special[1..])) };
        let kind = escape.chars().next().ok_or(UNTERMINATED)?;
        let length = push_escaped(escape, &mut bytes).ok_or_else(|| invalid_escape(kind))?;
        rest = &escape[length..];
    }
}

/// The error for a string without its closing quote.
pub(crate) const UNTERMINATED: &str = "unterminated quote";

/// Decodes the escape sequence at the start of `text`, which follows a backslash. Returns its length.
fn push_escaped(text: &str, bytes: &mut Vec<u8>) -> Option<usize> {
    let number = |digits: Range<usize>, radix| {
        // `from_str_radix` alone would accept a sign.
        let digits = text.get(digits).filter(|digits| !digits.starts_with('+'))?;
        u32::from_str_radix(digits, radix).ok()
    };
    let (byte, length) = match text.bytes().next()? {
        b'a' => (0x07, 1),
        b'b' => (0x08, 1),
        b'f' => (0x0c, 1),
        b'n' => (b'\n', 1),
        b'r' => (b'\r', 1),
        b't' => (b'\t', 1),
        b'v' => (0x0b, 1),
        byte @ (b'\\' | b'"') => (byte, 1),
        b'x' => (u8::try_from(number(1..3, 16)?).ok()?, 3),
        b'0'..=b'7' => (u8::try_from(number(0..3, 8)?).ok()?, 3),
        kind @ (b'u' | b'U') => {
            let length = if kind == b'u' { 5 } else { 9 };
            let c = char::from_u32(number(1..length, 16)?)?;
            bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(length);
        }
        _ => return None,
    };
    bytes.push(byte);
    Some(length)
}

fn invalid_escape(kind: char) -> String {
    let advice = match kind {
        'x' => "expected two hexadecimal digits",
        'u' => r"expected four hexadecimal digits, and \UNNNNNNNN instead of a surrogate pair",
        'U' => "expected a code point in eight hexadecimal digits",
        '0'..='7' => "expected three octal digits, up to 377",
        _ => r"write a backslash as \\",
    };
    format!(r"invalid escape sequence \{kind}; {advice}")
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

    #[test]
    fn strings_are_parsed_as_in_go() {
        for (text, expected) in [
            (r#""a\"b\\\x00\xff""#, &b"a\"b\\\0\xff"[..]),
            (r#""\a\b\f\n\r\t\v""#, b"\x07\x08\x0c\n\r\t\x0b"),
            (r#""\101\0001\377""#, b"A\x001\xff"),
            (r#""caf\u00e9 é \U0001F600""#, "café é 😀".as_bytes()),
            (r#"`a\n"b`"#, br#"a\n"b"#),
        ] {
            assert_eq!(parse_string(&format!("{text} rest")), Ok((expected.to_vec(), " rest")));
        }
    }

    #[test]
    fn an_invalid_escape_is_not_called_an_unterminated_quote() {
        for escape in r"q ' é x1 xé x+1 1 18 400 u12 ud83d\ude00 U00110000".split(' ') {
            let error = parse_string(&format!(r#""\{escape}""#)).unwrap_err();
            assert!(error.starts_with("invalid escape sequence"), "{escape}: {error}");
        }
        for text in [r#""open"#, r#""a\""#, r#""a\"#, "`open"] {
            assert_eq!(parse_string(text).unwrap_err(), UNTERMINATED, "{text}");
        }
    }

    #[test]
    fn every_printed_string_is_parsed_back() {
        let mut bytes = Vec::from_iter(0..=u8::MAX);
        bytes.extend_from_slice("é\u{9b}\u{200b}\u{e0041}😀".as_bytes());
        let printed = crate::output::quoted(&bytes);
        assert_eq!(parse_string(&printed), Ok((bytes, "")));
    }
}
