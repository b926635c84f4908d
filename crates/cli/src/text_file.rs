//! Decodes text files, including those that editors and shells on Windows write.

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
}
