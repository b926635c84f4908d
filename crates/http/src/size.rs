//! Recognizes a body that is too large for the node, without building its values.
//!
//! The length of a body says little: JSON may be several times as large as the node's encoding, and
//! the decoded values many times as large as either.

use std::fmt;

use axum::http::StatusCode;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::{limits::too_large, wire::Refusal};

/// Refuses `body` if its values take more than `bytes_max` in any encoding, or cannot be measured.
pub(crate) fn check(body: &[u8], bytes_max: usize) -> Result<(), Refusal> {
    if body.len() <= bytes_max {
        return Ok(());
    }
    let mut meter = Meter { bytes: 0, bytes_max };
    let measured = (&mut meter).deserialize(&mut serde_json::Deserializer::from_slice(body));
    if bytes_max < meter.bytes {
        return Err(Refusal::rejected(StatusCode::PAYLOAD_TOO_LARGE, too_large(bytes_max)));
    }
    // Decoding would get past some errors, if they are in a field that it ignores.
    measured.map_err(Refusal::invalid)
}

/// Adds up the least size of each value.
struct Meter {
    bytes: usize,
    bytes_max: usize,
}

impl Meter {
    fn add<E: de::Error>(&mut self, bytes: usize) -> Result<(), E> {
        self.bytes += bytes;
        if self.bytes <= self.bytes_max { Ok(()) } else { Err(E::custom("too large")) }
    }
}

impl<'de> DeserializeSeed<'de> for &mut Meter {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        self.add(1)?;
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Meter {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    /// A string may be the Base64 of bytes that the node stores as they are.
    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        self.add((text.len() / 4).saturating_sub(1) * 3)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        while elements.next_element_seed(&mut *self)?.is_some() {}
        Ok(())
    }

    /// The keys of a request's envelope are not stored.
    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while entries.next_key::<IgnoredAny>()?.is_some() {
            entries.next_value_seed(&mut *self)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_count_but_their_notation_does_not() {
        let list = |count: usize| format!(r#"{{"list": [{}null]}}"#, "255, ".repeat(count - 1));
        let base64 = |bytes: usize| format!(r#""{}""#, "AAAA".repeat(bytes / 3));
        for (body, fits) in [
            (list(98), true),
            (list(99), false),
            (base64(99), true),
            (base64(105), false),
            (format!("[{}", "true, -1, 0.5, ".repeat(40)), false),
            (format!(r#"{{"ignored": 1e999, "value": {}}}"#, list(99)), false),
            ("x".repeat(200), false),
        ] {
            assert_eq!(check(body.as_bytes(), 100).is_ok(), fits, "{body}");
        }
    }
}
