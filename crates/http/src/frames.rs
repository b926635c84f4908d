//! The bodies that carry several calls, and their responses.
//!
//! ```text
//!   frame    number of the call (4) │ length (4) │ JSON message
//! ```
//!
//! Integers are big-endian. Each response is sent once it is ready, so their order is arbitrary.

use axum::body::Bytes;

/// The media type of both directions.
pub(crate) const CALLS: &str = "application/vnd.kontiki.calls";

pub(crate) const CALLS_MAX: usize = 128;

const HEADER_BYTES: usize = 8;

pub(crate) struct Frame {
    pub(crate) number: usize,
    pub(crate) message: Bytes,
}

/// A frame whose message exceeds the limit of its reader.
#[derive(Debug, thiserror::Error)]
#[error("the message of call {0} is too large")]
pub(crate) struct TooLarge(pub(crate) usize);

/// A reader refuses a length that has saturated.
pub(crate) fn write(to: &mut Vec<u8>, number: usize, message: &[u8]) {
    for field in [number, message.len()] {
        to.extend(u32::try_from(field).unwrap_or(u32::MAX).to_be_bytes());
    }
    to.extend(message);
}

/// Splits a body that arrives in arbitrary pieces.
pub(crate) struct Reader {
    message_bytes_max: usize,
    /// The start of a frame.
    partial: Vec<u8>,
}

impl Reader {
    pub(crate) fn new(message_bytes_max: usize) -> Self {
        Self { message_bytes_max, partial: Vec::new() }
    }

    /// Takes the next frame from `piece`. After `None`, it has consumed the whole piece.
    pub(crate) fn next(&mut self, piece: &mut &[u8]) -> Result<Option<Frame>, TooLarge> {
        self.fill(piece, HEADER_BYTES);
        let ([number, length, ..], _) = self.partial.as_chunks() else { return Ok(None) };
        let [number, length] = [number, length].map(|field| u32::from_be_bytes(*field) as usize);
        if self.message_bytes_max < length {
            return Err(TooLarge(number));
        }
        self.fill(piece, HEADER_BYTES + length);
        Ok((self.partial.len() == HEADER_BYTES + length).then(|| Frame {
            number,
            message: Bytes::from(std::mem::take(&mut self.partial)).slice(HEADER_BYTES..),
        }))
    }

    pub(crate) fn is_within_frame(&self) -> bool {
        !self.partial.is_empty()
    }

    fn fill(&mut self, piece: &mut &[u8], bytes: usize) {
        let missing = bytes.saturating_sub(self.partial.len());
        let (taken, rest) = piece.split_at(missing.min(piece.len()));
        self.partial.extend(taken);
        *piece = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_any_split_and_their_length_is_limited() {
        let messages = [(7, &b"first"[..]), (0, b""), (300, b"x")];
        let mut body = Vec::new();
        messages.iter().for_each(|(number, message)| write(&mut body, *number, message));
        for size in 1..=body.len() {
            let mut reader = Reader::new(5);
            let mut found = Vec::new();
            for mut piece in body.chunks(size) {
                while let Some(Frame { number, message }) = reader.next(&mut piece).unwrap() {
                    found.push((number, message));
                }
            }
            assert_eq!(found, messages.map(|(number, message)| (number, Bytes::from(message))));
            assert!(!reader.is_within_frame());
        }
        assert!(matches!(Reader::new(4).next(&mut &body[..8]), Err(TooLarge(7))));
    }
}
