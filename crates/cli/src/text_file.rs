//! Decodes text files, including those that editors and shells on Windows write.

use std::io::{BufRead, Read as _};

/// Bounds the memory for an input without line breaks.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// Decodes UTF-8, or UTF-16 with a byte order mark.
///
/// # Errors
///
/// Fails on any other encoding. The message explains how to save the file.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    let cause = if text.contains('\0') {
        "the text contains NUL characters, as UTF-32 does, or UTF-16 without a byte order mark"
            .into()
    } else if has_errors {
        let line = text.lines().take_while(|line| !line.contains('\u{fffd}')).count() + 1;
        format!("line {line} is not valid {}", encoding.name())
    } else {
        return Ok(text.into_owned());
    };
    Err(format!("{cause}; save the file as UTF-8"))
}

/// Reads and [decodes](decode) one line, without its line ending. Returns `None` at the end of the
/// input.
pub(crate) fn read_line(input: impl BufRead) -> Result<Option<String>, String> {
    let mut input = input.take(LINE_BYTES_MAX);
    let mut bytes = Vec::new();
    input.read_until(b'\n', &mut bytes).map_err(|error| error.to_string())?;
    // In UTF-16, that byte can be half of any character.
    if matches!(bytes[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        input.read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    }
    Ok(decode(&bytes)?.lines().next().map(|line| line.trim_end_matches('\r').to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn supported_encodings_decode_to_the_same_text() {
        let text = "name: n\u{e4}\r\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.as_bytes(),
            marked.as_bytes(),
            &utf_16(&marked, u16::to_le_bytes),
            &utf_16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(bytes).as_deref(), Ok(text), "{bytes:x?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn an_unsupported_encoding_is_reported() {
        for (bytes, cause) in [
            (&b"name: a\nx: n\xe4\n"[..], "line 2 is not valid UTF-8"),
            (b"\xff\xfea", "line 1 is not valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (&utf_16("password", u16::to_le_bytes), "without a byte order mark"),
        ] {
            let error = decode(bytes).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn a_line_is_decoded_like_a_file() {
        // The encoding of U+010A in UTF-16 contains the byte of a line feed.
        let marked = "\u{feff} p\u{10a}w \r\nnext\r\n";
        for bytes in [
            marked.as_bytes(),
            &utf_16(marked, u16::to_le_bytes),
            &utf_16(marked, u16::to_be_bytes),
        ] {
            assert_eq!(read_line(bytes), Ok(Some(" p\u{10a}w ".to_owned())), "{bytes:x?}");
        }
        assert!(read_line(&b"n\xe4\n"[..]).unwrap_err().contains("save the file as UTF-8"));
    }

    #[test]
    fn an_empty_line_differs_from_the_end_of_the_input() {
        let mut input = &b"first\n\nlast"[..];
        for expected in [Some("first"), Some(""), Some("last"), None] {
            assert_eq!(read_line(&mut input).unwrap().as_deref(), expected);
        }
    }
}
