//! Encoding of the state hashes ([`AppliedHash`]) that members exchange.
//!
//! ```text
//!   version │ kind 11 │ count │ { at │ scheme │ state │ 0, or 1 and history } …
//! ```
//!
//! Hashes use fixed-width little-endian encoding, because varints would not make them smaller.

use kontiki_raft::{Bytes, Index};

use super::{DecodeError, Reader, VERSION, put, put_len, tag};
use crate::machine::applied_hash::AppliedHash;

/// Appends the encoding of `hashes` to `buf`, for use by custom transports.
pub fn encode_hashes(hashes: &[AppliedHash], buf: &mut Vec<u8>) {
    buf.extend_from_slice(&[VERSION, tag::APPLIED_HASHES]);
    put_len(buf, hashes.len());
    for AppliedHash { at, scheme, state, history } in hashes {
        put(buf, at.get());
        put(buf, u64::from(*scheme));
        buf.extend_from_slice(&state.to_le_bytes());
        buf.push(u8::from(history.is_some()));
        if let Some(history) = history {
            buf.extend_from_slice(&history.to_le_bytes());
        }
    }
}

/// Whether `bytes` encodes state hashes instead of a Raft message.
pub(crate) fn is_hashes(bytes: &[u8]) -> bool {
    bytes.starts_with(&[VERSION, tag::APPLIED_HASHES])
}

/// Decodes the output of [`encode_hashes`].
///
/// # Errors
///
/// Fails if `bytes` is not exactly one valid hash message.
pub fn decode_hashes(bytes: Bytes) -> Result<Vec<AppliedHash>, DecodeError> {
    let mut reader = Reader::after_header(bytes, tag::APPLIED_HASHES, "hash message type")?;
    let hashes = reader.list(|reader| {
        Ok(AppliedHash {
            at: Index(reader.number()?),
            scheme: u32::try_from(reader.number()?).map_err(|_| DecodeError::Range)?,
            state: u64::from_le_bytes(reader.array()?),
            history: match reader.bool()? {
                false => None,
                true => Some(u64::from_le_bytes(reader.array()?)),
            },
        })
    })?;
    reader.finish()?;
    Ok(hashes)
}
