//! Formats one audit record. Keys are arbitrary bytes, which a JSON serializer cannot write as text.

use std::{fmt::Display, io::Write as _, time::SystemTime};

use chrono::{DateTime, SecondsFormat, Utc};

use crate::printable::printable_chars;

/// Longer text is truncated, so that one request cannot displace many records.
const TEXT_BYTES_MAX: usize = 4096;

/// The limit in a [brief](Line::make_brief) record.
const BRIEF_TEXT_BYTES_MAX: usize = 256;

/// An open JSON object or array.
pub(crate) struct Line<'a> {
    out: &'a mut Vec<u8>,
    text_bytes_max: usize,
}

impl Line<'_> {
    pub(super) fn write(
        out: &mut Vec<u8>,
        member: &str,
        event: &str,
        fields: impl FnOnce(&mut Line<'_>),
    ) {
        out.push(b'{');
        let mut line = Line { out, text_bytes_max: TEXT_BYTES_MAX };
        line.text(
            "time",
            DateTime::<Utc>::from(SystemTime::now()).to_rfc3339_opts(SecondsFormat::Micros, true),
        );
        line.text("member", member);
        line.text("event", event);
        fields(&mut line);
        out.extend_from_slice(b"}\n");
    }

    /// Truncates the following strings earlier.
    pub(crate) fn make_brief(&mut self) {
        self.text_bytes_max = BRIEF_TEXT_BYTES_MAX;
    }

    fn separate(&mut self) {
        if !matches!(self.out.last(), Some(b'{' | b'[')) {
            self.out.push(b',');
        }
    }

    fn name(&mut self, name: &str) {
        self.separate();
        self.out.push(b'"');
        self.out.extend_from_slice(name.as_bytes());
        self.out.extend_from_slice(b"\":");
    }

    /// Adds a number or a Boolean.
    pub(crate) fn number(&mut self, name: &str, value: impl Display) {
        self.name(name);
        write!(self.out, "{value}").expect("writing to memory cannot fail");
    }

    /// Adds a string that needs no escaping.
    pub(crate) fn plain(&mut self, name: &str, value: impl Display) {
        self.number(name, format_args!("\"{value}\""));
    }

    /// Adds a string that is printable even after JSON decoding, so that it is safe in a terminal.
    pub(crate) fn text(&mut self, name: &str, value: impl AsRef<[u8]>) {
        let value = value.as_ref();
        self.name(name);
        self.out.push(b'"');
        for chunk in value[..value.len().min(self.text_bytes_max)].utf8_chunks() {
            for (c, is_printable) in printable_chars(chunk.valid()) {
                let mut buffer = [0; 4];
                let bytes = c.encode_utf8(&mut buffer).as_bytes();
                match c {
                    '"' => self.out.extend_from_slice(br#"\""#),
                    '\\' => self.out.extend_from_slice(br"\\\\"),
                    _ if is_printable => self.out.extend_from_slice(bytes),
                    _ => self.escape(bytes),
                }
            }
            self.escape(chunk.invalid());
        }
        if self.text_bytes_max < value.len() {
            self.out.extend_from_slice(br"\\...");
        }
        self.out.push(b'"');
    }

    fn escape(&mut self, bytes: &[u8]) {
        for byte in bytes {
            write!(self.out, r"\\x{byte:02x}").expect("writing to memory cannot fail");
        }
    }

    /// Adds an array of objects, unless it is empty.
    pub(crate) fn objects<T>(&mut self, name: &str, items: &[T], fields: impl Fn(&T, &mut Self)) {
        self.objects_within(usize::MAX, name, items, fields);
    }

    /// Like [`objects`](Self::objects), but stops once the array exceeds `bytes_max`. Returns the number
    /// of omitted items.
    pub(crate) fn objects_within<T>(
        &mut self,
        bytes_max: usize,
        name: &str,
        items: &[T],
        fields: impl Fn(&T, &mut Self),
    ) -> usize {
        if items.is_empty() {
            return 0;
        }
        self.name(name);
        let (start, mut items) = (self.out.len(), items.iter());
        self.out.push(b'[');
        while self.out.len() - start <= bytes_max
            && let Some(item) = items.next()
        {
            self.separate();
            self.out.push(b'{');
            fields(item, self);
            self.out.push(b'}');
        }
        self.out.push(b']');
        items.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: &[u8]) -> String {
        let mut out = Vec::new();
        Line::write(&mut out, "n1", "Put", |line| line.text("key", key));
        String::from_utf8(out).unwrap()
    }

    fn decoded(key: &[u8]) -> String {
        let record: serde_json::Value = serde_json::from_str(&record(key)).unwrap();
        record["key"].as_str().unwrap().to_owned()
    }

    #[test]
    fn any_key_stays_one_printable_string() {
        assert_eq!(decoded(b"a\"}\n\\x\x1b\xff"), r#"a"}\x0a\\x\x1b\xff"#);
        assert!(!decoded(&Vec::from_iter(0..=255)).contains(char::is_control));
        assert_eq!(decoded(&[b'k'; 5000]), "k".repeat(4096) + r"\...");
    }

    #[test]
    fn a_search_finds_text_in_any_script() {
        for key in ["größe/", "cafe\u{301}", "設定/", "👩\u{200d}💻"] {
            let record = record(key.as_bytes());
            assert!(record.contains(&format!(r#""key":"{key}""#)), "{record}");
        }
    }

    #[test]
    fn invisible_and_truncated_characters_are_escaped() {
        let misleading = "a\u{200d}\u{9b}\u{202e}";
        assert_eq!(decoded(misleading.as_bytes()), r"a\xe2\x80\x8d\xc2\x9b\xe2\x80\xae");
        let start = "k".repeat(TEXT_BYTES_MAX - 1);
        assert_eq!(decoded(format!("{start}ö").as_bytes()), start + r"\xc3\...");
    }
}
